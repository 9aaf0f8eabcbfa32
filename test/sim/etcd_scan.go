package sim

import (
	"fmt"
	"math/rand/v2"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/flotilla-kv/flotilla/proto/kv"
)

// etcdScans sends bursts of etcd transactions that scan a prefix, so that they run behind
// unapplied rows. Each adds a key to the prefix and overwrites a counter key, or deletes both. The
// counter's version thus equals the number of keys, which every scan is compared with.
type etcdScans struct {
	*creators
	sent int
}

func (s *Sim) beginEtcdScans(r *rand.Rand) {
	x := &etcdScans{creators: &creators{sim: s, rand: r, head: kv.KeyspaceHead("scans")}}
	c := newClient(s, len(s.clients))
	s.clients = append(s.clients, c)
	x.burst(c)
}

func (x *etcdScans) burst(c *client) {
	x.sim.loop.after(between(x.rand, 0, time.Second), func() {
		left := 1 + x.rand.IntN(4)
		for i := left; i > 0 && !x.sim.quiet; i-- {
			x.send(c, func() {
				if left--; left == 0 {
					x.burst(c)
				}
			})
		}
	})
}

func (x *etcdScans) send(c *client, then func()) {
	x.sent++
	name := fmt.Sprint("p", x.rand.IntN(2))
	counter, start, end := []byte(name), []byte(name+"/"), []byte(name+"0")
	get := func(key, end []byte) *pb.RequestOp {
		r := &pb.RangeRequest{Key: key, RangeEnd: end}
		return &pb.RequestOp{Request: &pb.RequestOp_RequestRange{RequestRange: r}}
	}
	put := func(key []byte) *pb.RequestOp {
		r := &pb.PutRequest{Key: key}
		return &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: r}}
	}
	remove := func(key, end []byte) *pb.RequestOp {
		r := &pb.DeleteRangeRequest{Key: key, RangeEnd: end}
		return &pb.RequestOp{Request: &pb.RequestOp_RequestDeleteRange{RequestDeleteRange: r}}
	}
	ops := []*pb.RequestOp{get(counter, nil), get(start, end)}
	switch n := x.rand.IntN(10); {
	case n < 6:
		ops = append(ops, put(fmt.Appendf(nil, "%s%x-%d", start, x.rand.IntN(4), x.sent)), put(counter))
	case n < 9:
		ops = append(ops, remove(start, end), remove(counter, nil))
	}
	request, resp := kv.Request{Verb: kv.VerbRun, Flags: kv.FlagCreate}, &pb.TxnResponse{}
	x.call(c, request, &pb.TxnRequest{Success: ops}, resp, func(known bool, err error) {
		if err != nil {
			x.sim.fail("a transaction that scans %s: %v", name, err)
		} else if known {
			x.check(name, resp.Responses)
		}
		then()
	})
}

func (x *etcdScans) check(name string, responses []*pb.ResponseOp) {
	added := int64(0)
	for _, counter := range responses[0].GetResponseRange().Kvs {
		added = counter.Version
	}
	if found := responses[1].GetResponseRange().Kvs; int64(len(found)) != added {
		x.sim.fail("a transaction found %d keys in %s, after %d were added", len(found), name, added)
	}
	x.sim.count("etcd_scans")
}
