package ranges

import (
	"fmt"
	"testing"
	"time"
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
