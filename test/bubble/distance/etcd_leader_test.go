package distance

import (
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/flotilla-kv/flotilla/server"
	"github.com/flotilla-kv/flotilla/test/bubble"
)

// The other counts follow a write through the same node, which alone enables its local reads.
func TestAnEtcdFollowerThatHasNotWrittenServesLocalReads(t *testing.T) {
	bubble.Run(t, func(t *testing.T, w *bubble.World) {
		c := &cluster{t: t, ctx: t.Context(), w: w, layout: regions, doing: "at a follower"}
		c.site = w.Site("a", 3, func(cfg *server.Config) { cfg.SupportDuration = time.Second })
		c.etcd(atFollower).leases(1)
		time.Sleep(3 * roundTrip)
		other := w.Clients.Etcd(c.site.IPs()[2], string(atFollower))
		list := func() int {
			began := time.Now()
			got, err := other.LeaseLeases(c.ctx, &pb.LeaseLeasesRequest{})
			c.must(err)
			c.equal("the number of leases", len(got.Leases), 1)
			return int(time.Since(began).Round(roundTrip) / roundTrip)
		}
		list()
		c.equal("the round trips, including the client's to node 3", list(), 1)
	})
}

func TestAnEtcdLeaderWithoutALeaseServesLocalReadsButConfirmsRenewals(t *testing.T) {
	bubble.Run(t, func(t *testing.T, w *bubble.World) {
		c := &cluster{t: t, ctx: t.Context(), w: w, layout: regions, doing: "at the leader"}
		c.site = w.Site("a", 3, func(cfg *server.Config) {
			cfg.SupportDuration, cfg.QuorumReads = time.Second, true
		})
		e := c.etcd(atLeader)
		leases := e.leases(1)
		trips := func(call func()) int {
			began := time.Now()
			call()
			return int(time.Since(began).Round(roundTrip) / roundTrip)
		}
		get := &pb.RangeRequest{Key: []byte("first"), Serializable: true}
		c.equal("a serializable get", trips(func() { e.ok(e.Range(e.user, get)) }), 0)
		c.equal("a status", trips(func() { e.ok(e.Status(e.user, &pb.StatusRequest{})) }), 0)
		// A range has one ReadIndex in flight, so a renewal can wait for that of a background read.
		renew := func() { e.renew(leases) }
		c.equal("the fastest renewal", min(trips(renew), trips(renew), trips(renew)), 1)

		w.Cut(c.site.Nodes[0], c.site.Nodes[1], c.site.Nodes[2])
		stream, err := e.LeaseKeepAlive(e.user)
		c.must(err)
		c.must(stream.Send(&pb.LeaseKeepAliveRequest{ID: leases[0]}))
		if r, err := stream.Recv(); err == nil {
			t.Errorf("a leader that is cut off acknowledged a renewal: %v", r)
		}
	})
}
