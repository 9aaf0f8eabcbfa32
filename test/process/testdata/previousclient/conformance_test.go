// TestThePreviousGoClientConforms copies this package into the source of the previous release.
package previousclient

import (
	"flag"
	"testing"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/test/conformance"
	"github.com/flotilla-kv/flotilla/test/testcluster"
)

var bin = flag.String("bin", "", "directory of the binaries under test")

// nodes implements conformance.Nodes.
type nodes struct{ testcluster.Cluster }

func (c *nodes) Stop(node int) {
	if err := c.Nodes[node-1].Stop(); err != nil {
		c.T.Error(err)
	}
}

func (c *nodes) Restart(node int) error {
	c.Nodes[node-1].Start()
	return nil
}

func TestConformance(t *testing.T) {
	type check = func(*testing.T, *client.Client, conformance.Nodes)
	calm := func(f func(*testing.T, *client.Client)) check {
		return func(t *testing.T, db *client.Client, _ conformance.Nodes) { f(t, db) }
	}
	for name, check := range map[string]check{
		"Conflicts": calm(conformance.Conflicts), "Counters": calm(conformance.Counters),
		"Expiry": calm(conformance.Expiry), "Past": calm(conformance.Past),
		"Refusals": calm(conformance.Refusals), "Transactions": calm(conformance.Transactions),
		"Watches": calm(conformance.Watches), "Failover": conformance.Failover,
		"WatchFailover": conformance.WatchFailover,
	} {
		t.Run(name, func(t *testing.T) {
			c := &nodes{testcluster.Cluster{T: t, Bin: *bin}}
			for range 3 {
				c.Add()
			}
			c.StartAll()
			check(t, c.Open(), c)
		})
	}
}
