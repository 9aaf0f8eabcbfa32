package watchservice

import (
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/flotilla-kv/flotilla/proto/kv"
)

func TestHeartbeatsAreSentOnlyDuringASlowRead(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		var sent atomic.Int64
		h := newHeartbeat(func() { sent.Add(1) })
		for _, intervals := range []int64{0, 100, 0, 1} {
			h.during(func() []kv.Response {
				time.Sleep(time.Duration(intervals)*heartbeatInterval + heartbeatInterval/2)
				return nil
			})
			time.Sleep(time.Minute)
			if got := sent.Swap(0); got != intervals {
				t.Errorf("a read of %d intervals caused %d heartbeats", intervals, got)
			}
		}
	})
}
