package ranges

import (
	"fmt"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/proto/kv"
)

func TestAWatchThatResumesSoonReadsNothingFromTheStore(t *testing.T) {
	t.Parallel()
	w := threeNodes(t, nil)
	w.lease = trueLease
	l := w.leader(2)
	at := l.put("log/", "first")
	var scans uint64
	for i := range 10 {
		l.put(fmt.Sprint("log/", i), "v")
		x := w.watch("log/", "log0", at)
		x.check()
		x.pieces[0].watch.Stop()
		if at = x.pieces[0].at; i == 0 {
			scans = l.table.Watches().CatchUps
		}
		w.maintain(2)
	}
	if got := l.table.Watches().CatchUps; got != scans {
		t.Errorf("resuming read %d pages from the store", got-scans)
	}
	w.maintain(int(bufferLinger / time.Second))
	if s := l.table.Watches(); s.Tails != 0 || s.Bytes != 0 {
		t.Errorf("an idle range has kept its buffer: %+v", s)
	}
}

func TestAnEndedWatchDoesNotExtendTheHistory(t *testing.T) {
	t.Parallel()
	w := oneNode(t, nil)
	w.lease = leased
	n := w.nodes[1]
	ended := w.watch("a", "z", n.put("a", "1"))
	old := n.put("a", "2")
	n.put("a", "3")
	ended.check()
	w.collectGarbage(2)
	ended.pieces[0].watch.Stop()
	x := n.table.Watch(&kv.Request{Key: key("a"), End: key("z"), Timestamp: old}, func() {})
	w.runUntilIdle()
	resp := x.Next(1 << 20)
	for resp == nil || resp.Code == kv.CodeOK && len(resp.Rows) == 0 {
		w.runUntilIdle()
		resp = x.Next(1 << 20)
	}
	wantCode(t, resp, kv.CodeBelowThreshold)
}
