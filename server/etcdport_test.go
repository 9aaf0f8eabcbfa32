package server

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/flotilla-kv/flotilla/etcd"
	"github.com/flotilla-kv/flotilla/etcd/keyspace"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/proto/metapb"
	"github.com/flotilla-kv/flotilla/rpc"
	"github.com/flotilla-kv/flotilla/test/testport"
	"github.com/flotilla-kv/flotilla/test/wait"
)

func TestOneEtcdConnectionCarriesThousandsOfStreams(t *testing.T) {
	t.Parallel()
	c := etcdNode(t)
	for range rpc.MaxConcurrentStreams + 100 {
		if _, err := c.LeaseKeepAlive(c.ctx); err != nil {
			t.Fatal(err)
		}
	}
	c.put(t, "k", "v")
}

func TestEtcdRequestsAreCountedWhicheverNodeReceivesThem(t *testing.T) {
	t.Parallel()
	nodes := startCluster(t, 2, func(cfg *Config) { cfg.Etcd = testport.Draw(t, 1)[0] })
	served := func() (n uint64) {
		for _, r := range nodes {
			for _, requests := range r.n.kv.Requests() {
				if requests.Verb == kv.VerbRun {
					n += requests.Codes[kv.CodeOK]
				}
			}
		}
		return n
	}
	for _, r := range slices.Concat(nodes, nodes) { // the first put also creates the keyspace
		c, before := etcdAt(t, r.cfg.Etcd), served()
		c.put(t, "k", "v")
		if served() == before {
			t.Errorf("a put at %v was not counted", r.n.self)
		}
	}
}

func TestTheMemberListNamesThePortOfAKeyspace(t *testing.T) {
	t.Parallel()
	cfg, at := testConfig(t), testport.Draw(t, 1)[0]
	cfg.EtcdKeyspaces = []string{"orders=" + at} // and no --etcd
	run(t, cfg)
	conn, err := grpc.NewClient("passthrough:///"+at,
		grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	r, err := pb.NewClusterClient(conn).MemberList(t.Context(), &pb.MemberListRequest{})
	if err != nil || fmt.Sprint(r.Members[0].ClientURLs) != "[http://"+at+"]" {
		t.Errorf("the members are %v, %v", r, err)
	}
}

// Leaders move while clients are writing, for example after each restart. Writes that are in the
// old leader's log must then succeed, and apply once.
func TestLeaderTransfersFailNoEtcdWrite(t *testing.T) {
	// Not parallel: its writers saturate the CPU, and would starve the nodes of other tests.
	nodes := startCluster(t, 3, stableLeases, func(cfg *Config) { cfg.Etcd = testport.Draw(t, 1)[0] })
	var clients []etcdClient
	for _, r := range nodes {
		c := etcdAt(t, r.cfg.Etcd)
		c.ctx = t.Context() // each transfer has its own timeout
		clients = append(clients, c)
	}
	var revision atomic.Int64
	revision.Store(clients[0].put(t, "k", "v"))
	nodes[0].healthy(t, 3, 0)
	var done atomic.Bool
	var writing sync.WaitGroup
	defer writing.Wait()
	defer done.Store(true)
	for i := range 24 {
		c := clients[i%len(clients)]
		writing.Go(func() {
			for !done.Load() {
				ctx, cancel := context.WithTimeout(c.ctx, wait.Timeout)
				_, err := c.Put(ctx, &pb.PutRequest{Key: fmt.Append(nil, i)})
				if cancel(); err != nil {
					t.Errorf("a put failed: %v", err)
					return
				}
				revision.Add(1)
			}
		})
	}
	head := kv.KeyspaceHead(etcd.DefaultKeyspace)
	last := -1
	for range 60 {
		var leader int
		wait.For(t, "the leader to move", func() bool {
			d, _, _ := nodes[max(last, 0)].n.table.Route(head)
			leader = slices.IndexFunc(nodes, func(r *testNode) bool {
				return r.n.table.Leads(ids.RangeID(d.GetRangeId()))
			})
			if leader >= 0 && leader == last {
				nodes[last].n.table.RunCommand(&metapb.Order{
					Kind: metapb.OrderKind_ORDER_KIND_TRANSFER_LEADER, RangeId: d.GetRangeId(),
					Generation: d.GetGeneration(), NodeId: uint64(nodes[(last+1)%len(nodes)].n.self),
				}, func(error) {})
			}
			return leader >= 0 && leader != last
		})
		last = leader
		clients[last].put(t, "k", "v") // by now, other writes are in flight on the new leader
		revision.Add(1)
	}
	done.Store(true)
	writing.Wait()
	if got, want := clients[0].put(t, "k", "v"), revision.Load()+1; got != want {
		t.Errorf("revision %d, want %d from the acknowledged writes", got, want)
	}
}

// The write is in the leader's log, but not committed, when the leader steps down.
func TestAnEtcdWriteSurvivesTheLossOfItsLeader(t *testing.T) {
	t.Parallel()
	nodes := startNodes(t, 3)
	nodes[0].healthy(t, 3, 0)
	ctx, cancel := context.WithTimeout(t.Context(), wait.Timeout)
	defer cancel()
	head := kv.KeyspaceHead(etcd.DefaultKeyspace)
	put := func(r *testNode) (revision int64, err error) {
		b, put := newEtcdBackend(r.n), &pb.PutResponse{}
		defer b.close()
		resp, err := b.Do(ctx, &kv.Request{
			Verb: kv.VerbRun, Key: head, Flags: kv.FlagCreate,
			Value: keyspace.Encode(&pb.PutRequest{Key: []byte("k")}),
		})
		if err == nil {
			err = keyspace.DecodeResponse(resp.Value, put)
		}
		return put.GetHeader().GetRevision(), err
	}
	before, err := put(nodes[0])
	if err != nil {
		t.Fatal(err)
	}
	leads := func(r *testNode) bool {
		d, _, _ := r.n.table.Route(head)
		return r.n.table.Leads(ids.RangeID(d.GetRangeId()))
	}
	// A stopping node transfers its leaders, so the remaining node leads the keyspace.
	nodes[1].end()
	nodes[2].end()
	var writing sync.WaitGroup
	defer writing.Wait()
	writing.Go(func() {
		if revision, err := put(nodes[0]); err != nil || revision != before+1 {
			t.Errorf("the put after revision %d: revision %d, %v", before, revision, err)
		}
	})
	wait.For(t, "the leader to step down", func() bool { return !leads(nodes[0]) })
	run(t, nodes[1].cfg)
}
