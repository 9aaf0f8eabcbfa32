package interleave

import (
	"context"
	"errors"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/test/bubble"
	"github.com/flotilla-kv/flotilla/test/history"
	"github.com/flotilla-kv/flotilla/test/wait"
)

// The search tolerates failed calls, so it would also pass if one kind of call never worked.
func TestEveryActionAndFeatureTakesEffect(t *testing.T) {
	needPoints(t)
	bubble.Run(t, func(t *testing.T, world *bubble.World) {
		s := plainSetup()
		s.Dormant, s.GC, s.Maintenance = true, true, 100*time.Millisecond
		c := startCluster(world, s, rand.New(rand.NewPCG(1, 1)))
		w := newWorkload(t, c)
		log := startChangeLog(t, c)
		for _, p := range protocols() {
			b := &burst{protocol: p, keys: nativeKeys[:6], readers: p.readers, timeout: time.Second}
			if p.isEtcd {
				b.keys = etcdKeys
			}
			for _, a := range slices.Concat(p.writers, p.readers, p.watchers) {
				wait.For(t, "a successful "+a.kind, func() bool {
					w.do(b, a)
					all := slices.Concat(w.native.Ops(), w.etcd.Ops())
					return slices.ContainsFunc(all, func(o *history.Op) bool {
						return o.Kind == a.kind && o.Outcome == history.Succeeded
					})
				})
			}
			for _, change := range rangeChanges(p) {
				wait.NoError(t, "a "+string(change), func() error { return w.changeRange(b, change) })
			}
		}
		wait.For(t, "garbage collection", func() bool {
			ctx, cancel := context.WithTimeout(t.Context(), time.Second)
			defer cancel()
			p := protocols()[0]
			b := &burst{protocol: p, keys: nativeKeys[:1], readers: p.readers, timeout: time.Second}
			w.do(b, action{"put", put})
			time.Sleep(200 * time.Millisecond)
			_, err := w.clients[0].Get(ctx, []byte(nativeKeys[0]), client.AtVersion(log.start))
			return errors.Is(err, client.ErrTooOld)
		})
		wait.For(t, "a dormant replica", c.wasAsleep.Load)
		for _, v := range w.check(log) {
			t.Error(v)
		}
	})
}
