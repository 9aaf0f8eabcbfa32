package ranges

import (
	"testing"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

func TestAWatchFromTheFutureDoesNotAdvanceTheClock(t *testing.T) {
	t.Parallel()
	w := oneNode(t, nil)
	n := w.nodes[1]
	now := n.put("a", "1")
	clock := n.table.cfg.Clock
	for at, code := range map[hlc.Timestamp]kv.Code{
		hlc.New(now.Wall()+500, 0): kv.CodeUnavailable,
		hlc.MaxTimestamp:           kv.CodeInvalid,
	} {
		x := n.table.Watch(&kv.Request{Key: key("a"), End: key("z"), Timestamp: at}, func() {})
		if clock.Peek() >= at {
			t.Fatalf("the clock has advanced from %v to %v", now, clock.Peek())
		}
		wantCode(t, x.Next(1<<20), code)
		x.Stop()
	}
}
