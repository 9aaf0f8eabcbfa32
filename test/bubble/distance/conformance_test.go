package distance

import (
	"fmt"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/server"
	"github.com/flotilla-kv/flotilla/test/bubble"
	"github.com/flotilla-kv/flotilla/test/conformance"
)

// siteNodes implements conformance.Nodes.
type siteNodes struct{ *bubble.Site }

// Stop implements conformance.Nodes.
func (s siteNodes) Stop(node int) { s.Nodes[node-1].Kill() }

// Restart implements conformance.Nodes.
func (s siteNodes) Restart(node int) error {
	s.Nodes[node-1].Launch()
	return nil
}

type conformanceCheck = func(*testing.T, *client.Client, conformance.Nodes)

func withoutNodes(check func(*testing.T, *client.Client)) conformanceCheck {
	return func(t *testing.T, c *client.Client, _ conformance.Nodes) { check(t, c) }
}

// Every link has the same round-trip time, also the client's.
func TestDistantNodesConform(t *testing.T) {
	for name, check := range map[string]conformanceCheck{
		"Conflicts":     withoutNodes(conformance.Conflicts),
		"Counters":      withoutNodes(conformance.Counters),
		"Expiry":        withoutNodes(conformance.Expiry),
		"Past":          withoutNodes(conformance.Past),
		"Refusals":      withoutNodes(conformance.Refusals),
		"Transactions":  withoutNodes(conformance.Transactions),
		"Watches":       withoutNodes(conformance.Watches),
		"Failover":      conformance.Failover,
		"WatchFailover": conformance.WatchFailover,
	} {
		for _, rtt := range []time.Duration{shortTrip, 30 * time.Millisecond, 250 * time.Millisecond} {
			t.Run(fmt.Sprint(name, "/", rtt), func(t *testing.T) {
				bubble.Run(t, func(t *testing.T, w *bubble.World) {
					site := w.Site("a", 3, func(cfg *server.Config) {
						if rtt > 100*time.Millisecond {
							cfg.SupportDuration = time.Second
						}
					})
					w.Separate(rtt, site, site, w.Clients)
					check(t, w.Clients.Open(site.IPs()...), siteNodes{site})
				})
			})
		}
	}
}
