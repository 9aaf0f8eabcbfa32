package migrate

import (
	"crypto/tls"
	"errors"
	"fmt"
	"math/rand/v2"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/grpc/metadata"

	"github.com/flotilla-kv/flotilla/etcd/keyspace"
	"github.com/flotilla-kv/flotilla/internal/friend"
	"github.com/flotilla-kv/flotilla/ops/bulk"
	"github.com/flotilla-kv/flotilla/ops/keyspaces"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/proto/metapb"
	"github.com/flotilla-kv/flotilla/test/bubble"
	"github.com/flotilla-kv/flotilla/test/wait"
)

func TestMigration(t *testing.T) {
	for name, test := range map[string]func(*testing.T, *scenario){
		"follows": testFollows, "history": testHistory, "leases": testLeases, "resumes": testResumes,
		"compacted": testCompacted, "other-source": testOtherSource, "differences": testDifferences,
		"fence": testFenceEndsWithAFailedAttempt,
		"waits": testCutoverWaits, "abort": testAbort, "quota": testQuota, "large": testLargeRevisions,
		"users": testUsers, "backup": testBackup, "emptied": testCheckKeepsAnEmptyKeyspace,
		"changes": testCheckSeesEveryChange, "renewals": testCheckSeesRenewals,
		"expiry": testExpiryDoesNotDelayTheCutover, "last-deletion": testLastDeletionIsNotSkipped,
	} {
		t.Run(name, func(t *testing.T) {
			bubble.Run(t, func(t *testing.T, w *bubble.World) { test(t, startNode(t, w).scenario(t, name)) })
		})
	}
}

func putOp(key, value string) *pb.RequestOp {
	return &pb.RequestOp{Request: &pb.RequestOp_RequestPut{
		RequestPut: &pb.PutRequest{Key: []byte(key), Value: []byte(value)},
	}}
}

// churn makes concurrent changes to a few keys, and returns the last revision.
func (s *side) churn(steps int) int64 {
	var writers sync.WaitGroup
	for seed := range uint64(8) {
		writers.Go(func() {
			rnd := rand.New(rand.NewPCG(seed, 0))
			for i := range steps / 8 {
				key := fmt.Sprint("k", rnd.IntN(30))
				ops := []*pb.RequestOp{putOp(key, fmt.Sprint(i))}
				switch rnd.IntN(5) {
				case 0:
					r := &pb.DeleteRangeRequest{Key: []byte(key), RangeEnd: []byte(key + "4")}
					ops[0].Request = &pb.RequestOp_RequestDeleteRange{RequestDeleteRange: r}
				case 1:
					ops = append(ops, putOp("a", key), putOp("z", key))
				}
				if _, err := s.Txn(s.ctx, &pb.TxnRequest{Success: ops}); err != nil {
					s.t.Error(err)
				}
			}
		})
	}
	writers.Wait()
	return s.put("last", "", 0)
}

func testFollows(t *testing.T, s *scenario) {
	first := s.source.churn(100)
	p := s.start()
	s.verified(p, first)
	live := s.target.watch(first + 1)
	last := s.source.churn(400)
	want := s.source.events(s.source.watch(first+1), last)
	sameEvents(t, s.target.events(live, last), want)
	s.wantReadOnly()
	status, err := s.target.Status(s.target.ctx, &pb.StatusRequest{})
	if must(t, err); !status.IsLearner {
		t.Error("the status does not show the migration")
	}

	final := s.start(cutover)
	if must(t, s.ended(final)); final.result != (Result{Revision: last}) {
		t.Errorf("got %+v, want revision %d", final.result, last)
	}
	if err := s.ended(p); !errors.Is(err, keyspace.ErrFenced) {
		t.Errorf("the first process ended with %v", err)
	}
	s.wantEqual(0)
	if next := s.target.put("new", "", 0); next != last+1 || len(s.target.events(live, next)) != 1 {
		t.Errorf("the first write has revision %d, want %d", next, last+1)
	}

	again := s.start()
	if must(t, s.ended(again)); again.result != (Result{Revision: last, Earlier: true}) {
		t.Errorf("a later run returned %+v", again.result)
	}
	_, refused := s.source.Put(s.source.ctx, &pb.PutRequest{Key: []byte("forgotten")})
	wantError(t, refused, "database space exceeded")
	s.source.disarm()
	s.source.put("forgotten", "", 0)
	wantError(t, s.ended(s.start()), `the source has changed since the cutover, first the key "forgotten"`)
}

// The revisions in a snapshot are applied in batches, in which keys change many times.
func testHistory(t *testing.T, s *scenario) {
	s.source.grant(1, 600)
	s.source.put("leased", "", 1)
	s.source.put("gone", "", 0)
	deletion := s.source.del("gone", "")
	middle := s.source.churn(800)
	s.source.churn(48)
	s.source.revoke(1)
	last := s.source.put("last", "", 0)
	events := s.source.events(s.source.watch(1), last)
	for i, c := range []struct{ compacted, history, oldest int64 }{
		{0, AllHistory, 1},
		{100, last - middle, middle},
		{deletion - 1, AllHistory, deletion - 1},
		{deletion, AllHistory, deletion + 1}, // a watch from the deletion would miss it
	} {
		s := *s
		s.name = fmt.Sprint("history-", i)
		s.target = s.n.use(t, s.name)
		s.member = startProxy(t, s.source, snapshotWithHistory(t, events, c.compacted))
		must(t, s.ended(s.start(cutover, func(o *Options) { o.History = c.history })))
		if got := s.status().Compacted; got != c.oldest {
			t.Fatalf("%+v: the history begins at %d", c, got)
		}
		for revision := c.oldest; revision <= last; revision += 37 {
			s.wantEqual(revision)
		}
		sameEvents(t, s.target.events(s.target.watch(c.oldest+1), last),
			s.source.events(s.source.watch(c.oldest+1), last))
		if lease := s.target.lease(1); lease.TTL != -1 {
			t.Errorf("%+v: a revoked lease remains: %v", c, lease)
		}
	}
}

func testLeases(t *testing.T, s *scenario) {
	const empty, revoked, reused, old, short, moved = 1, 2, 3, 4, 5, 6
	for id := range int64(6) {
		s.source.grant(id+1, 3600)
	}
	s.source.put("revoked", "", revoked)
	s.source.put("short", "", short)
	editResponses(s.member, "LeaseTimeToLive", func(r *pb.LeaseTimeToLiveResponse) {
		switch r.ID {
		case old:
			r.TTL = 1000
		case moved:
			r.TTL = 1
		case short:
			r.GrantedTTL, r.TTL = keyspace.MinTTL, 1
		}
	})
	p := s.start()
	s.verified(p, s.source.put("old", "", old))
	wait.For(t, "the short lease", func() bool { return s.target.lease(short).GrantedTTL == keyspace.MinTTL })

	// A lease of another keyspace shows when the short one would have expired.
	timer := s.n.use(t, "timer")
	timer.grant(1, keyspace.MinTTL+1)
	s.source.revoke(revoked)
	s.source.grant(7, 700)
	wait.For(t, "changes of leases", func() bool {
		return s.target.lease(revoked).TTL == -1 && s.target.lease(7).GrantedTTL == 700
	})
	s.interrupt(p)
	wait.For(t, "the timer", func() bool { return timer.lease(1).TTL == -1 })
	s.wantEqual(0)

	s.source.revoke(reused)
	s.source.grant(reused, 900)
	must(t, s.ended(s.start(cutover)))
	for id, want := range map[int64]struct{ granted, most int64 }{
		empty: {3600, 3600}, reused: {900, 900}, old: {3600, 1001}, moved: {3600, leaseGrace},
	} {
		if got := s.target.lease(id); got.GrantedTTL != want.granted || got.TTL > want.most ||
			got.TTL < want.most/2 {
			t.Errorf("got lease %v, want %+v", got, want)
		}
	}
	wait.For(t, "the short lease to expire with its key", func() bool { return s.target.all(0).Count == 1 })
}

func testResumes(t *testing.T, s *scenario) {
	dead, second := startProxy(t, s.source, nil), startProxy(t, s.source, nil)
	dead.server.Stop()
	all := func(o *Options) {
		o.Endpoints = []Endpoint{dead.endpoint, o.Endpoints[0], second.endpoint}
	}
	wantError(t, s.ended(s.start(func(o *Options) { o.Endpoints[0] = dead.endpoint })), dead.endpoint.Address)
	first := s.source.put("first", "", 0)
	p := s.start(all)
	s.verified(p, first)
	s.member.server.Stop()
	s.verified(p, s.source.churn(80))
	s.interrupt(p)
	s.wantReadOnly()
	last := s.source.churn(800)
	must(t, s.ended(s.start(all, cutover)))
	sameEvents(t, s.target.events(s.target.watch(first+1), last),
		s.source.events(s.source.watch(first+1), last))
}

func testCompacted(t *testing.T, s *scenario) {
	p := s.start()
	s.verified(p, 1)
	middle := s.source.churn(16)
	s.verified(p, s.source.put("k", "", 0))
	s.source.compact(middle)
	wait.For(t, "the compaction to be copied", func() bool { return s.status().Compacted == middle })
	s.interrupt(p)
	watch := s.target.watch(0)

	s.source.del("k", "l")
	last := s.source.churn(16)
	s.source.compact(last)
	wantError(t, s.ended(s.start(cutover)), "add --reload")
	s.wantReadOnly()
	must(t, s.ended(s.start(cutover, reload)))
	s.wantEqual(0)
	if r, err := watch.Recv(); r.GetCompactRevision() != last {
		t.Errorf("a watch that has missed revisions got %v, %v", r, err)
	}
}

func testOtherSource(t *testing.T, s *scenario) {
	s.source.put("a", "1", 0)
	p := s.start()
	s.verified(p, 2)
	s.verified(p, s.source.put("a", "2", 0))

	other := s.n.use(t, "other")
	member := startProxy(t, other, nil)
	from := func(o *Options) { o.Endpoints[0] = member.endpoint }
	wantError(t, s.ended(s.start(from)), "restored or replaced")
	other.put("a", "1", 0)
	other.put("a", "3", 0)
	wantError(t, s.ended(s.start(from)), `differs from the source at revision 3, near the key "a"`)
	editResponses(member, "Range", func(r *pb.RangeResponse) { r.Header.ClusterId = 0xabc })
	wantError(t, s.ended(s.start(from, reload)), "belongs to etcd cluster abc")
	s.verified(p, s.source.put("a", "4", 0)) // none of them has taken over
}

// Each kind of comparison finds a difference, and then no cutover is possible.
func testDifferences(t *testing.T, s *scenario) {
	for i := range 20 {
		var ops []*pb.RequestOp
		for j := range 110 {
			ops = append(ops, putOp(fmt.Sprintf("k%02d-%03d", i, j), "v"))
		}
		_, err := s.source.Txn(s.source.ctx, &pb.TxnRequest{Success: ops})
		must(t, err)
	}
	editResponses(s.member, "Range", func(r *pb.RangeResponse) {
		if n := len(r.Kvs); n > 0 && string(r.Kvs[n-1].Key) == "k19-109" { // on the third page
			r.Kvs = append(r.Kvs, &mvccpb.KeyValue{Key: []byte("extra")})
		}
	})
	wantError(t, s.ended(s.start(cutover)), `near the key "extra"`)
	s.wantReadOnly()

	editResponses(s.member, "Watch", func(r *pb.WatchResponse) {
		for _, e := range r.Events {
			switch string(e.Kv.Key) {
			case "value":
				e.Kv.Value = []byte("damaged")
			case "version":
				e.Kv.Version++
			}
		}
	})
	p := s.start()
	s.verified(p, 21)
	s.source.put("value", "v", 0)
	wantError(t, s.ended(p), `near the key "value"`)
	s.source.put("later", "", 0)
	wantError(t, s.ended(s.start(cutover)), `near the key "value"`)
	s.wantReadOnly()

	p = s.start(reload)
	wait.For(t, "the reload", func() bool { return p.progress.Load().Ready })
	revision := s.source.put("version", "", 0)
	wantError(t, s.ended(p), fmt.Sprintf("apply revision %d: ", revision))
}

// A change during the last attempt is copied, and the source accepts writes until the next one.
func testFenceEndsWithAFailedAttempt(t *testing.T, s *scenario) {
	s.source.put("early", "", 0)
	var alarms atomic.Int64
	editResponses(s.member, "Alarm", func(*pb.AlarmResponse) {
		n := alarms.Add(1)
		_, err := s.source.Put(s.source.ctx, &pb.PutRequest{Key: []byte("late")})
		if armed := n%2 == 1; (err != nil) != armed {
			t.Errorf("after change %d of the alarm, a put returned %v", n, err)
		}
		if n == 1 {
			_, _ = s.source.DeleteRange(s.source.ctx, &pb.DeleteRangeRequest{Key: []byte("early")})
		}
	})
	must(t, s.ended(s.start(cutover)))
	s.wantEqual(0)
	if got := s.target.all(0).Kvs; alarms.Load() != 3 || len(got) != 1 || string(got[0].Key) != "late" {
		t.Errorf("after %d changes of the alarm, the keyspace has %v", alarms.Load(), got)
	}
}

// The cutover starts over if the source changes during its last checks.
func testCutoverWaits(t *testing.T, s *scenario) {
	s.source.grant(1, 600)
	var reads atomic.Int64
	editResponses(s.member, "LeaseTimeToLive", func(*pb.LeaseTimeToLiveResponse) {
		var err error
		switch reads.Add(1) {
		case 2: // the first read begins the quiet period
			_, err = s.source.Put(s.source.ctx, &pb.PutRequest{Key: []byte("late")})
		case 3:
			_, err = s.source.LeaseGrant(s.source.ctx, &pb.LeaseGrantRequest{ID: 2, TTL: 600})
		}
		if err != nil {
			t.Error(err)
		}
	})
	must(t, s.ended(s.start(cutover, func(o *Options) { o.Interval = time.Hour })))
	s.wantEqual(0)
	if s.target.all(0).Count != 1 || s.target.lease(2).GrantedTTL != 600 {
		t.Errorf("the keyspace lacks a late change: %v, %v", s.target.all(0), s.target.lease(2))
	}
}

func testAbort(t *testing.T, s *scenario) {
	ctx := t.Context()
	s.target.put("mine", "", 0)
	if err := s.ended(s.start()); !errors.Is(err, keyspaces.ErrNotEmpty) {
		t.Fatalf("a migration into a used keyspace returned %v", err)
	}
	if err := Abort(ctx, s.n.c, s.name); !errors.Is(err, ErrNotMigrating) {
		t.Fatalf("aborting no migration returned %v", err)
	}
	s.target.del("mine", "")
	wantError(t, s.ended(s.start()), "--reuse-revisions")
	p := s.start(func(o *Options) { o.ReuseRevisions = true })
	s.verified(p, 1)
	s.verified(p, s.source.put("k", "", 0))
	s.wantEqual(0)

	for _, replace := range []bool{false, true} {
		if _, err := keyspaces.Clear(ctx, s.n.c,
			keyspaces.Options{Name: s.name, Replace: replace}); err == nil {
			t.Fatal("a restore replaced a migrating keyspace")
		}
	}
	must(t, Abort(ctx, s.n.c, s.name))
	if err := s.ended(p); !errors.Is(err, keyspace.ErrFenced) {
		t.Errorf("the aborted process ended with %v", err)
	}
	if status := s.status(); !status.Loading || status.Id != 0 || status.Record != nil {
		t.Errorf("the status after an abort is %v", status)
	}
	s.source.del("k", "")
	s.source.churn(16)
	must(t, s.ended(s.start(cutover)))
	s.wantEqual(0)
}

func testQuota(t *testing.T, s *scenario) {
	setQuota := func(bytes int64) {
		settings := &metapb.KeyspaceSettings{QuotaBytes: &bytes}
		r := &kv.Request{Verb: kv.VerbRun, Flags: kv.FlagCreate, Value: keyspace.Encode(settings)}
		must(t, newMigrator(s.n.c, Options{Name: s.name}).call(t.Context(), r, settings))
	}
	setQuota(1000)
	s.source.put("k", strings.Repeat("v", 2000), 0)
	if err := s.ended(s.start(cutover)); !errors.Is(err, keyspace.ErrQuota) {
		t.Fatalf("a cutover above the quota returned %v", err)
	}
	s.source.put("k", "", 0)
	if err := s.ended(s.start()); !errors.Is(err, keyspace.ErrQuota) {
		t.Fatalf("following above the quota returned %v", err)
	}
	setQuota(1 << 20)
	must(t, s.ended(s.start(cutover)))
	s.target.put("k", "", 0)
}

// Revisions that arrive in fragments, or that fill a log entry, are still applied whole.
func testLargeRevisions(t *testing.T, s *scenario) {
	p := s.start()
	s.verified(p, 1)
	s.interrupt(p)
	for i := range 4 {
		s.source.put("small", "", 0)
		var ops []*pb.RequestOp
		for j := range 10 {
			ops = append(ops, putOp(fmt.Sprint(i, j, strings.Repeat("k", 50_000)), ""))
		}
		_, err := s.source.Txn(s.source.ctx, &pb.TxnRequest{Success: ops})
		must(t, err)
	}
	last := s.source.del("0", "9")
	must(t, s.ended(s.start(cutover)))
	sameEvents(t, s.target.events(s.target.watch(2), last), s.source.events(s.source.watch(2), last))
}

// A backup of a migrating keyspace is restored as a writable one, in which every key can expire.
func testBackup(t *testing.T, s *scenario) {
	editResponses(s.member, "LeaseLeases", func(r *pb.LeaseLeasesResponse) { r.Leases = nil })
	p := s.start()
	s.verified(p, 1)
	s.source.grant(1, 600)
	s.verified(p, s.source.put("k", "", 1))
	start, end := keyspaces.Span(s.name)
	backup := bulk.Export(t.Context(), friend.Of(s.n.c), bulk.ExportOptions{Start: start, End: end})
	defer func() { _ = backup.Close() }()
	_, err := keyspaces.Load(t.Context(), s.n.c, backup, keyspaces.Options{Name: "restored"})
	must(t, err)
	restored := s.n.use(t, "restored")
	if lease := restored.lease(1); lease.GrantedTTL != keyspace.UnknownTTL || len(lease.Keys) != 1 {
		t.Errorf("the restored lease is %v", lease)
	}
	restored.put("k", "", 0)
}

func testUsers(t *testing.T, s *scenario) {
	addUser := func(name string) {
		_, err := s.source.UserAdd(s.source.ctx, &pb.AuthUserAddRequest{Name: name, Password: "p"})
		must(t, err)
	}
	logIn := func(at *side, name string) error {
		r, err := at.Authenticate(at.ctx, &pb.AuthenticateRequest{Name: name, Password: "p"})
		if err == nil {
			at.ctx = metadata.NewOutgoingContext(at.ctx, metadata.Pairs("token", r.Token))
		}
		return err
	}
	root := func(o *Options) { o.User, o.Password = "root", "p" }
	addUser("root")
	_, err := s.source.UserGrantRole(s.source.ctx, &pb.AuthUserGrantRoleRequest{User: "root", Role: "root"})
	must(t, err)
	p := s.start(root)
	s.verified(p, s.source.put("k", "", 0))

	// This changes neither the revision nor the auth revision.
	_, err = s.source.AuthEnable(s.source.ctx, &pb.AuthEnableRequest{})
	must(t, err)
	wait.For(t, "authentication to be enabled", func() bool { return s.status().Record.AuthEnabled })
	if _, err := s.target.Range(s.target.ctx, &pb.RangeRequest{Key: []byte("k")}); err == nil {
		t.Error("the keyspace serves an anonymous client")
	}
	s.interrupt(p)
	wantError(t, s.ended(s.start()), "--from-user")
	wantError(t, s.ended(s.start(root, func(o *Options) { o.Password = "q" })), "authentication failed")

	must(t, logIn(s.source, "root"))
	addUser("ann")
	must(t, s.ended(s.start(root, cutover)))
	must(t, logIn(s.target, "ann"))
	must(t, logIn(s.target, "root"))
	s.wantEqual(0)
}

func TestParseEndpoint(t *testing.T) {
	t.Parallel()
	config := &tls.Config{}
	for _, c := range []struct {
		text   string
		config *tls.Config
		want   string
	}{
		{"a:1", nil, "a:1 false"}, {"a:1", config, "a:1 true"}, {"http://a:1/", nil, "a:1 false"},
		{"https://[::1]:1", nil, "[::1]:1 true"}, {"http://a:1", config, ""}, {"a", nil, ""},
		{"", nil, ""}, {":1", nil, ""}, {"unix://a:1", nil, ""}, {"http://a:1/v3", nil, ""},
		{"https://root@a:1", nil, ""},
	} {
		e, err := ParseEndpoint(c.text, c.config)
		if got := fmt.Sprint(e.Address, " ", e.TLS != nil); (err == nil) != (c.want != "") ||
			err == nil && got != c.want {
			t.Errorf("%q: got %s, %v, want %q", c.text, got, err, c.want)
		}
	}
}

func TestMigrationEndsWhenItsClusterIsReplaced(t *testing.T) {
	bubble.Run(t, func(t *testing.T, w *bubble.World) {
		s, destination := startNode(t, w).scenario(t, "app"), w.Site("b", 1)
		s.n.c = w.Clients.Open(destination.IPs()...)
		p := s.start()
		s.verified(p, s.source.put("k", "1", 0))
		destination.Rebuild()
		s.source.put("k", "2", 0)
		wantError(t, s.ended(p), "the cluster was replaced")
	})
}
