package ranges

import (
	"fmt"
	"strings"
	"testing"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/multiraft"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// startPuts starts count puts of the same size in one pass of the Raft worker.
func (n *node) startPuts(prefix string, count, size int) []*call {
	value, all := strings.Repeat("v", size), make([]*call, count)
	for i := range all {
		all[i] = n.start(n.putRequest(fmt.Sprint(prefix, i), value))
	}
	return all
}

// proposedWrites returns the number and payload of the writes that are proposed and not applied.
func (r *Replica) proposedWrites() (count, bytes int) {
	for _, p := range r.pending.queue {
		for _, w := range p.writes {
			count++
			bytes += w.weight
		}
	}
	return count, bytes
}

// countResponses counts the calls' responses by code.
func countResponses(t *testing.T, all []*call) map[kv.Code]int {
	t.Helper()
	codes := map[kv.Code]int{}
	for i, c := range all {
		if c.count > 1 {
			t.Errorf("put %d got %d responses", i, c.count)
		}
		if c.count > 0 {
			codes[c.resp.Code]++
		}
	}
	return codes
}

// Without a limit, all writes of one pass are proposed together. Tens of megabytes would make the
// leader lose its followers' support, and Raft would then refuse every proposal.
func TestWritesOverQuotaAreQueued(t *testing.T) {
	t.Parallel()
	for _, c := range []struct {
		name              string
		count, size       int
		maxBytes, atLeast int
	}{
		{"few but large", 20, 1 << 20, largeWriteQuota, 3},
		{"larger than the whole quota", 3, 5 << 20, 5<<20 + 1000, 1},
		{"many small", 20_000, 10, smallWriteQuota, 4000},
	} {
		t.Run(c.name, func(t *testing.T) {
			t.Parallel()
			w := threeNodes(t, nil)
			w.transfer(2, 1)
			n := w.nodes[1]
			n.put("first", "v")
			w.drop = func(_, _ ids.NodeID, _ *multiraft.Message) bool { return true }
			all := n.startPuts("k", c.count, c.size)
			w.runUntilIdle()
			r := n.table.replica(2)
			if count, bytes := r.proposedWrites(); bytes > c.maxBytes || count < c.atLeast ||
				count > smallWriteQuota/minWriteWeight {
				t.Errorf("%d writes with %d bytes are in flight at once", count, bytes)
			}
			if got := countResponses(t, all); len(got) > 0 {
				t.Errorf("answered without a majority: %v", got)
			}
			w.drop = nil
			w.tick(10)
			if got := countResponses(t, all); got[kv.CodeOK] != c.count {
				t.Errorf("responses to %d puts: %v", c.count, got)
			}
			if left := n.table.waiting.Load(); left != 0 || !r.admission.idle() {
				t.Errorf("%d bytes of quota were not released", left)
			}
			w.check()
		})
	}
}

// Clients of the first release send all of their pending writes without pacing, so the node must
// apply backpressure.
func TestBackpressureWhenNodeQueueIsFull(t *testing.T) {
	t.Parallel()
	w := threeNodes(t, nil)
	w.transfer(2, 1)
	n := w.nodes[1]
	n.put("first", "v")
	w.drop = func(_, _ ids.NodeID, _ *multiraft.Message) bool { return true }
	all := n.startPuts("k", 50, 1<<20)
	w.runUntilIdle()
	// A refused write is not in flight, so it may be resent immediately.
	const limit = 50 - (maxWaitingBytes+largeWriteQuota)>>20
	if got := countResponses(t, all); got[kv.CodeOverloaded] < limit || got[kv.CodeOverloaded] > limit+2 ||
		len(got) != 1 {
		t.Errorf("responses %v, want %d refusals", got, limit)
	}
	for _, a := range all {
		if r := a.resp; r != nil && (r.RetryAfterMillis == 0 || !strings.Contains(r.Message, "32 MiB")) {
			t.Fatalf("a refusal lacks the limit or a retry delay: %+v", r)
		}
	}
	small := n.start(n.putRequest("small", "v"))
	w.drop = nil
	w.runUntilIdle()
	if small.count != 1 || small.resp.Code != kv.CodeOK {
		t.Errorf("a small write behind large ones: %+v", small.resp)
	}
	w.tick(10)
	w.check()
}

// A waiting write was never proposed: the client sends it to the next leader, and it
// applies once.
func TestWritesThatWaitAreSentElsewhereWhenLeadershipEnds(t *testing.T) {
	t.Parallel()
	w := threeNodes(t, nil)
	w.transfer(2, 1)
	n := w.nodes[1]
	n.put("first", "v")
	w.drop = func(from, to ids.NodeID, _ *multiraft.Message) bool { return from == 1 || to == 1 }
	all := n.startPuts("k", 20, 1<<20)
	w.runUntilIdle()
	waiting := n.table.waiting.Load() >> 20
	if waiting < 10 {
		t.Fatalf("%d writes are queued", waiting)
	}
	w.tick(40)
	w.drop = nil
	w.tick(10)
	sure := int64(0)
	for _, c := range all {
		if c.count != 1 || c.resp.Code != kv.CodeNotLeader {
			t.Fatalf("got %d responses: %+v", c.count, c.resp)
		}
		if !c.resp.MaybeApplied {
			sure++
		}
	}
	if left := n.table.waiting.Load(); sure < waiting || left != 0 {
		t.Errorf("of %d queued writes, %d are known not to have applied; %d bytes of quota were not released",
			waiting, sure, left)
	}
	w.check()
}

func TestLocksBeyondTheLimitOfARangeAreRefused(t *testing.T) {
	t.Parallel()
	p := newPair(t, nil)
	n := p.leader(p.left)
	txns := &n.table.find(key("b")).txns
	txns.count += hardMaxLocks
	r := n.do(p.lockRequest("b", "one", 0))
	txns.count -= hardMaxLocks
	wantCode(t, r, kv.CodeOverloaded)
	if r.RetryAfterMillis == 0 || !strings.Contains(r.Message, "65536") {
		t.Errorf("the refusal lacks the limit or a retry delay: %+v", r)
	}
	wantCode(t, n.do(p.lockRequest("b", "one", 0)), kv.CodeOK)
}
