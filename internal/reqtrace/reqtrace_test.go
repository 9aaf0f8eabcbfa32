package reqtrace

import (
	"testing"
	"time"
)

const ms = time.Millisecond

func TestStagesSurviveForwarding(t *testing.T) {
	t.Parallel()
	var leader, entry Trace
	leader.Enter(LockWait, 101*ms)
	leader.Enter(Queue, 103*ms)
	leader.Enter(Fsync, 104*ms)
	leader.Enter(Raft, 134*ms)
	leader.Enter(Apply, 138*ms)
	times := leader.Times(100*ms, 143*ms, false)
	want := Times{Queue: 2 * ms, LockWait: 2 * ms, Fsync: 30 * ms, Raft: 4 * ms, Apply: 5 * ms}
	if times != want {
		t.Fatalf("on the leader: got %v, want %v", times, want)
	}
	entry.Enter(Forward, 1*ms)
	leader.Range = 7
	leader.AddDeletedKeys(9)
	if entry.Return(leader.Report(times), 51*ms); entry.DeletedKeys() != 9 {
		t.Errorf("got %d deleted keys, want 9", entry.DeletedKeys())
	}
	want[Queue], want[Forward] = 3*ms, 7*ms
	if got := entry.Times(0, 51*ms, false); got != want || entry.Range != 7 {
		t.Errorf("got %v in %v, want %v in r7", got, entry.Range, want)
	}
}

func TestARequestThatNeverWaits(t *testing.T) {
	t.Parallel()
	var trace Trace
	read, write := trace.Times(0, ms, true), trace.Times(0, ms, false)
	if read != (Times{Apply: ms}) || write != (Times{Queue: ms}) {
		t.Errorf("got %v for a read and %v for a write", read, write)
	}
}
