package sim

import (
	"fmt"
	"math/rand/v2"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"

	"github.com/flotilla-kv/flotilla/client/core"
	"github.com/flotilla-kv/flotilla/etcd/keyspace"
	"github.com/flotilla-kv/flotilla/internal/rows"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// remover writes to a keyspace, removes it, and returns at about the time when its range is
// reclaimed (Options.Removals). No write may be lost, and no revision may repeat.
type remover struct {
	sim      *Sim
	rand     *rand.Rand
	c        *client
	head     []byte
	round    int
	revision int64 // the highest reported
}

// beginRemovals starts removers whose left neighbors are the system range, the creators' keyspace
// and each other.
func (s *Sim) beginRemovals() {
	if !s.options.Removals {
		return
	}
	r := stream(s.options.Seed, concernRemoval)
	for _, name := range []string{"a", "x", "y"} {
		x := &remover{sim: s, rand: r, c: newClient(s, len(s.clients)), head: kv.KeyspaceHead(name)}
		s.clients = append(s.clients, x.c)
		x.put()
	}
}

// call calls then if the request succeeds, and otherwise starts the next round.
func (x *remover) call(verb kv.Verb, m, into proto.Message, then func()) {
	if x.sim.quiet {
		return
	}
	r := kv.Request{Verb: verb, Key: x.head, Value: keyspace.Encode(m)}
	if _, creates := m.(*pb.PutRequest); creates {
		r.Flags = kv.FlagCreate
	}
	done := func(r *kv.Response) {
		switch {
		case r.Code == kv.CodeNotFound && verb == kv.VerbAsk:
			x.sim.fail("keyspace %q was reclaimed with an acknowledged write", x.head)
		case r.Code != kv.CodeOK:
			x.sim.loop.after(between(x.rand, 0, time.Second), x.put)
		case keyspace.DecodeResponse(r.Value, into) != nil:
			x.sim.fail("keyspace %q rejected %v", x.head, m)
		default:
			then()
		}
	}
	x.c.start(&core.Call{Request: r, Deadline: x.sim.loop.now + callTimeout, Done: done})
}

func (x *remover) put() {
	x.round++
	key, put, read := fmt.Appendf(nil, "%06d", x.round), &pb.PutResponse{}, &pb.RangeResponse{}
	x.call(kv.VerbRun, &pb.PutRequest{Key: key}, put, func() {
		switch revision := put.Header.Revision; {
		case revision <= x.revision:
			x.sim.fail("keyspace %q went from revision %d to %d", x.head, x.revision, revision)
		case revision > x.revision+2*int64(x.round)+1: // more than all its writes can explain
			x.sim.count("keyspaces_reclaimed")
		case x.round > 1:
			x.sim.count("keyspaces_revived")
		}
		x.revision = put.Header.Revision
		x.call(kv.VerbAsk, &pb.RangeRequest{Key: key}, read, func() {
			if read.Count != 1 {
				x.sim.fail("keyspace %q lost the write at revision %d", x.head, x.revision)
			}
			x.remove(key)
		})
	})
}

// remove deletes only the keys up to last, so that a delayed request cannot affect a later round.
func (x *remover) remove(last []byte) {
	all := &pb.DeleteRangeRequest{Key: []byte{0}, RangeEnd: append(last, 0)}
	x.call(kv.VerbRun, all, &pb.DeleteRangeResponse{}, func() {
		x.call(kv.VerbRun, &metapb.KeyspaceSettings{Removed: true}, &metapb.KeyspaceSettings{},
			func() { x.sim.loop.after(between(x.rand, 5*time.Second, 20*time.Second), x.put) })
	})
}

// isRemovedHead reports whether a row is the head of a removed keyspace. Reclaiming deletes it
// without a tombstone, so a backup has it only until its next base.
func isRemovedHead(r rows.Row) bool {
	h, err := keyspace.DecodeHead(r.Value)
	return kv.IsKeyspaceHead(r.Key) && err == nil && h.Removed
}
