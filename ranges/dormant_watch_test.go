package ranges

import (
	"testing"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/multiraft"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

func TestAWatchThatOvertakesTheSleepNoticeDoesNotLoadTheRangeAtOnce(t *testing.T) {
	t.Parallel()
	w := withLimits(t, nil)
	l := w.leader(2)
	version := l.put("k", "v")
	w.live(minIdleSteps + 1)
	w.drop = func(_, _ ids.NodeID, m *multiraft.Message) bool { return m.Sleep != nil }
	l.clock.NowOrLast() // as on any node that is not idle
	w.limits[l.id] = 0
	l.table.MaintainDormancy()
	if w.runUntilIdle(); w.marksOf(2) != 1 {
		t.Fatalf("%d replicas are dormant", w.marksOf(2))
	}
	refusal := func() *kv.Response {
		x := l.table.Watch(&kv.Request{Key: key("k"), End: key("l"), Timestamp: version}, func() {})
		defer x.Stop()
		w.runUntilIdle()
		return x.Next(1)
	}
	if wantCode(t, refusal(), kv.CodeUnavailable); w.loads() != 0 {
		t.Error("the range was loaded")
	}
	w.wall += noticeWait.Milliseconds() + 1000 // the notice is lost
	if wantCode(t, refusal(), kv.CodeWrongRange); w.loads() == 0 {
		t.Error("the range was not loaded")
	}
}
