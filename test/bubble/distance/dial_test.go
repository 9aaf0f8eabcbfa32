package distance

import (
	"context"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/test/bubble"
)

// The node beside the client has lost the others. It answers a probe, and refuses to proxy, long
// before they can respond.
func TestANearEndpointDoesNotHideADistantRoute(t *testing.T) {
	const far = 300 * time.Millisecond
	bubble.Run(t, func(t *testing.T, w *bubble.World) {
		c := newCluster(t, w, near)
		isolated, leader, other := c.site.Nodes[0], c.site.Nodes[1], c.site.Nodes[2]
		w.Separate(far, w.Clients, leader, other)
		w.Cut(isolated, leader, other)
		time.Sleep(40 * time.Second) // until its connections have timed out
		put := func(route string) {
			ctx, cancel := context.WithTimeout(c.ctx, 8*far)
			defer cancel()
			if _, err := w.Clients.Open(c.site.IPs()...).Put(ctx, []byte("k"), nil); err != nil {
				t.Errorf("%s: %v", route, err)
			}
		}
		put("directly")
		w.Cut(w.Clients, leader)
		put("through a distant proxy")
	})
}
