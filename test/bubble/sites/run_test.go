package sites

import (
	"context"
	"fmt"
	"math/rand/v2"
	"sync"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"

	"github.com/flotilla-kv/flotilla/ops"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/server"
	"github.com/flotilla-kv/flotilla/test/bubble"
	"github.com/flotilla-kv/flotilla/test/wait"
)

// firstLink is the head of an empty chain.
const firstLink = "none"

// site is a site with its services, which are nil until they first start.
type site struct {
	*bubble.Site
	agent, follower *bubble.Process
}

// run is the administrator in one bubble.
type run struct {
	*ledger
	t   *testing.T
	w   *bubble.World
	ctx context.Context
	rng *rand.Rand
	// maxLoaded is the nodes' limit on loaded replicas: 2 for even seeds, and otherwise the default.
	maxLoaded int

	primary, standby *site
	epoch            epoch
	switches         int
	hosts            []*bubble.Host  // of the clients
	lost             map[string]bool // the links that were listed as lost
	// unlisted is the time from which the writes of a destroyed site may be missing.
	unlisted map[epoch]time.Time
}

// stop is the panic that ends a run without failing the test, which may expect a violation.
type stop struct{}

// play sets up two sites and their clients, and carries out procedures.
func play(t *testing.T, seed uint64, procedures ...func(*run)) *ledger {
	l := newLedger()
	bubble.Run(t, func(t *testing.T, w *bubble.World) {
		defer func() {
			if p := recover(); p != nil && p != (stop{}) {
				panic(p)
			}
		}()
		ctx, cancel := context.WithTimeout(t.Context(), time.Hour)
		defer cancel()
		r := &run{
			ledger: l, t: t, w: w, ctx: ctx, rng: rand.New(rand.NewPCG(seed, 0)),
			maxLoaded: 2 * int(1-seed%2),
			lost:      map[string]bool{}, unlisted: map[epoch]time.Time{},
		}
		r.primary, r.standby = r.newSite("a"), r.newSite("b")
		r.put(r.primary, headKey, firstLink)
		r.pointClients()
		r.startClients()
		r.protect()
		r.follow(false)
		for _, procedure := range procedures {
			if r.rng.IntN(2) == 0 {
				r.mistakes()
			}
			procedure(r)
			r.verify()
		}
	})
	return l
}

func (r *run) newSite(name string) *site {
	limit := func(cfg *server.Config) { cfg.MaxLoadedReplicas = r.maxLoaded }
	nodes := 1
	if r.sometimes(10, "a site has three nodes") {
		nodes = 3
	}
	s := &site{Site: r.w.Site(name, nodes, limit)}
	if r.maxLoaded == 0 {
		return s
	}
	// The links are numbered, so each of these ranges is in use only now and then.
	for _, link := range []string{"api1-2", "api1-5", "api2-3", "go0-2", "go0-4", "go0-7", "z"} {
		split := &adminpb.SplitRangeRequest{Key: kv.UserKey(nil, []byte(linkPrefix+link))}
		_, err := ops.Call(r.ctx, s.Client(), adminpb.AdminClient.SplitRange, split)
		r.must("split", err)
	}
	return s
}

func (r *run) startClients() {
	var running sync.WaitGroup
	reconnect := grpc.WithConnectParams(grpc.ConnectParams{
		Backoff: backoff.Config{BaseDelay: time.Second, Multiplier: 1, MaxDelay: time.Second},
	})
	for i, kind := range []string{"go", "api", "api", "etcd", "etcd"} {
		host := r.w.Clients.Sibling()
		r.hosts = append(r.hosts, host)
		a := &application{ledger: r.ledger, name: fmt.Sprint(kind, i), kind: kind, store: "native"}
		switch kind {
		case "go":
			g := &goClient{ledger: r.ledger, host: host}
			r.t.Cleanup(g.close)
			a.protocol = g
		case "api":
			a.protocol = &apiClient{ledger: r.ledger, host: host, kv: host.API(bubble.Name, reconnect)}
		case "etcd":
			e := host.Etcd(bubble.Name, keyspace, reconnect)
			a.protocol, a.store = &etcdClient{ledger: r.ledger, host: host, Etcd: e}, "etcd"
		}
		start := func(activity string, loop func(context.Context, *rand.Rand)) {
			rng := r.fork()
			r.succeeded(a.name + " " + activity)
			running.Go(func() { loop(r.ctx, rng) })
		}
		start("writes", a.write)
		start("watches", a.follow)
		start("locks", a.lock)
	}
	r.t.Cleanup(running.Wait)
}

// fork returns a generator for a number of draws that depends on the scheduling.
func (r *run) fork() *rand.Rand { return rand.New(rand.NewPCG(r.rng.Uint64(), 0)) }

func (r *run) pointClients() {
	r.locked(func() {
		for _, server := range append(r.primary.IPs(), fmt.Sprintf("%016x", r.primary.ClusterID())) {
			r.epochs[server] = r.epoch
		}
	})
	r.w.Point(r.primary.Site)
}

// put writes a native key and an etcd key.
func (r *run) put(s *site, key, value string) {
	_, err := s.Client().Put(r.ctx, []byte(key), []byte(value))
	r.must("put", err)
	e := s.Tools.Etcd(s.IPs()[0], keyspace)
	defer e.Conn.Close()
	_, err = e.Put(r.ctx, &pb.PutRequest{Key: []byte(key), Value: []byte(value)})
	r.must("etcd put", err)
}

// did logs and counts a situation.
func (r *run) did(situation string) {
	r.t.Log(time.Now().Format("04:05.000"), situation)
	r.note(situation)
}

// sometimes chooses a situation in one of n cases.
func (r *run) sometimes(n int, situation string) bool {
	chosen := r.rng.IntN(n) == 0
	if chosen {
		r.did(situation)
	}
	return chosen
}

func (r *run) pause(most time.Duration) { time.Sleep(between(r.rng, 0, most)) }

func (r *run) fatalf(c checker, format string, args ...any) {
	r.violate(c, format, args...)
	panic(stop{})
}

func (r *run) must(what string, err error) {
	if err != nil {
		r.fatalf(checkProgress, "%s: %v", what, err)
	}
}

// await polls try until it returns nil.
func (r *run) await(c checker, what string, try func() error) {
	for began := time.Now(); ; time.Sleep(time.Second / 2) {
		if err := try(); err == nil {
			return
		} else if time.Since(began) > 2*wait.Timeout {
			r.fatalf(c, "waiting for %s: %v", what, err)
		}
	}
}
