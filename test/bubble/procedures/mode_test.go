package procedures

import (
	"errors"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/ops"
	"github.com/flotilla-kv/flotilla/ops/mode"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// A promotion must replace the record to which a distant standby writes without a pause.
func TestAModeChangeOvertakesABusyHolder(t *testing.T) {
	at(t, 250*ms, func(w *world) {
		c, ctx := w.cluster("a", 3), w.t.Context()
		newSwitch := func() *mode.Switch {
			s := mode.New(ops.Conn{Client: c.Client(), Timeout: 10 * time.Second})
			_, err := s.Read(ctx)
			w.must(err)
			return s
		}
		holder := newSwitch()
		w.must(holder.Set(ctx, mode.Offline, "first", nil))
		ended := make(chan error, 1)
		go func() {
			var err error
			for err == nil {
				err = holder.Update(ctx, func(r *metapb.ModeRecord) { r.SetMillis++ })
			}
			ended <- err
		}()
		w.must(newSwitch().Set(ctx, mode.Offline, "second", nil))
		if err := <-ended; !errors.Is(err, mode.ErrSuperseded) {
			t.Errorf("the first holder ended with %v", err)
		}
	})
}
