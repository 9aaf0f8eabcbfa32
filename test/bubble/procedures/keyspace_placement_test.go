package procedures

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/internal/version"
	"github.com/flotilla-kv/flotilla/ops"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/proto/metapb"
	"github.com/flotilla-kv/flotilla/server"
)

// votersOf returns the nodes that vote in the range of a keyspace.
func (c cluster) votersOf(name string) (nodes []uint64) {
	c.t.Helper()
	r, err := ops.Call(c.t.Context(), c.Client(), adminpb.AdminClient.ListRanges,
		&adminpb.ListRangesRequest{Start: kv.KeyspaceHead(name)})
	c.must(err)
	for _, p := range r.GetRanges()[0].GetDescriptor_().GetReplicas() {
		if p.GetRole() == metapb.ReplicaRole_REPLICA_ROLE_VOTER {
			nodes = append(nodes, p.GetNodeId())
		}
	}
	return nodes
}

func (c cluster) awaitVoters(name string, count int) []uint64 {
	c.t.Helper()
	for range 600 {
		if nodes := c.votersOf(name); len(nodes) == count {
			return nodes
		}
		time.Sleep(100 * ms)
	}
	c.t.Fatalf("keyspace %s has the voters %v, want %d", name, c.votersOf(name), count)
	return nil
}

func TestANewKeyspaceWaitsOnlyForReplicasThatWillCome(t *testing.T) {
	at(t, 0, func(w *world) {
		c := w.cluster("a", 3)
		c.run("etcd", "create", "a", "--replicas", "1")
		only := c.Nodes[c.awaitVoters("a", 1)[0]-1]

		w.step("a keyspace with its own rule, and one while placement is paused")
		c.run("etcd", "create", "y", "--replicas", "1")
		c.awaitVoters("y", 1)
		c.putIn("y")
		c.run("placement", "pause")
		c.putIn("z")
		c.run("placement", "resume")

		w.step("the first write survives the node that had the neighbor's only replica")
		written := c.putIn("b")
		only.Kill()
		if only == c.Nodes[0] {
			c.Nodes[0], c.Nodes[1] = c.Nodes[1], c.Nodes[0] // for putIn
		}
		time.Sleep(10 * time.Second)
		if next := c.putIn("b"); next != written+1 {
			t.Errorf("revision %d follows %d", next, written)
		}
	})
}

func TestZonesExcludeThoseThatAreAddedLater(t *testing.T) {
	at(t, 0, func(w *world) {
		newest := version.AllowedLabels - 1
		c := w.cluster("a", 2, func(cfg *server.Config) {
			host, _, _ := strings.Cut(cfg.Listen, ":")
			cfg.Newest, cfg.Locality = newest, []string{"zone=z" + host[len(host)-1:]}
		})
		create := []string{"etcd", "create", "k", "--replicas", "1", "--zones", "z2"}
		w.wantText(c.run(create...), "upgrade finalize")
		w.wantText(c.run("placement", "rules", "get"), "zone=z1")
		set, err := ops.FetchRules(w.t.Context(), c.Client())
		w.must(err)
		set.Rules[1].Allow = []string{"zone=z2"}
		w.wantText(fmt.Sprint(ops.StoreRules(w.t.Context(), c.Client(), set)), "upgrade finalize")
		c.awaitHealth()

		w.step("the stored rule still applies after the upgrade")
		newest++
		for _, n := range c.Nodes {
			w.must(n.Stop())
			n.Restart()
		}
		c.awaitHealth()
		c.run("access", "grant", "root", "admin", "--all")
		c.run("upgrade", "finalize")
		w.wantText(c.run("placement", "rules", "get"), "zone=z1")

		w.step("a new zone cannot take the replica")
		c.run(create...)
		c.run("etcd", "create", "k", "--any-labels")
		c.shareCAKey(c.Nodes[0])
		c.shareCAKey(c.Nodes[1])
		c.join()
		c.awaitHealth()
		w.wantText(c.output("etcd", "create", "k", "--require", "zone=z3"), "only 0 of 3 nodes satisfy")
		c.run("etcd", "create", "k", "--require", "zone=z3", "--any-zone")
	})
}
