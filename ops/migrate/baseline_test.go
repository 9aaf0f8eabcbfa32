package migrate

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"sync"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"

	"github.com/flotilla-kv/flotilla/ops/keyspaces"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

func testCheckKeepsAnEmptyKeyspace(t *testing.T, s *scenario) {
	s.source.put("job", "", 0)
	must(t, s.ended(s.start(cutover)))
	s.target.del("job", "")
	s.source.disarm()
	s.source.churn(16)
	before := s.status()
	reuse := func(o *Options) { o.ReuseRevisions = true }
	for _, flag := range []func(*Options){reuse, reload, cutover} {
		wantError(t, s.ended(s.start(flag)), "changed since the cutover")
	}
	editResponses(s.member, "Range", func(r *pb.RangeResponse) { r.Header.ClusterId = 0xabc })
	wantError(t, s.ended(s.start()), "was cut over from cluster")
	if after := s.status(); !proto.Equal(after, before) {
		t.Errorf("the checks changed the keyspace from %v to %v", before, after)
	}
}

func testCheckSeesEveryChange(t *testing.T, parent *scenario) {
	n := 0
	for want, change := range map[string]func(*scenario){
		`the key "new"`:    func(s *scenario) { s.source.put("new", "", 1) },
		`the key "plain"`:  func(s *scenario) { s.source.del("plain", "") },
		`the key "leased"`: func(s *scenario) { s.source.del("leased", "") },
		"revoked lease 1":  func(s *scenario) { s.source.revoke(1) },
		"revoked lease 2":  func(s *scenario) { s.source.revoke(2) },
		"granted lease 3":  func(s *scenario) { s.source.grant(3, 3600) },
		"users, roles": func(s *scenario) {
			_, err := s.source.RoleAdd(s.source.ctx, &pb.AuthRoleAddRequest{Name: "r"})
			must(t, err)
		},
		"changes are unknown": func(s *scenario) { s.source.compact(s.source.churn(16)) },
		"restored or replaced": func(s *scenario) {
			editResponses(s.member, "Range", func(r *pb.RangeResponse) { r.Header.Revision = 1 })
		},
	} {
		n++
		s := parent.n.scenario(t, fmt.Sprint("changes-", n))
		s.source.grant(1, 3600)
		s.source.grant(2, 3600)
		s.source.put("plain", "", 0)
		s.source.put("leased", "", 1)
		must(t, s.ended(s.start(cutover)))
		p := s.start()
		if must(t, s.ended(p)); p.result.UndecidedLeases != 2 {
			t.Errorf("the check of an unused source returned %+v", p.result)
		}
		s.source.disarm()
		change(s)
		err := s.ended(s.start())
		if wantError(t, err, want); !errors.Is(err, ErrSourceUsed) {
			t.Errorf("%v is not ErrSourceUsed", err)
		}
	}
}

func testCheckSeesRenewals(t *testing.T, s *scenario) {
	// age makes the source report more elections, and the lease as older than it is. The reads use
	// the ages in turn, and then repeat the last one.
	age := func(elections uint64, seconds ...int64) {
		editResponses(s.member, "Range", func(r *pb.RangeResponse) { r.Header.RaftTerm += elections })
		term := *s.member.edit.Load()
		var mu sync.Mutex
		editResponses(s.member, "LeaseTimeToLive", func(r *pb.LeaseTimeToLiveResponse) {
			mu.Lock()
			defer mu.Unlock()
			r.TTL -= seconds[0]
			seconds = seconds[min(1, len(seconds)-1):]
		})
		ttl := *s.member.edit.Load()
		s.member.edit.Store(new(func(method string, r []byte) []byte { return term(method, ttl(method, r)) }))
	}
	s.source.grant(1, 3000)
	age(0, 2000)
	must(t, s.ended(s.start(cutover)))
	p := s.start()
	if must(t, s.ended(p)); p.result.UndecidedLeases != 0 {
		t.Errorf("a renewal is overdue, but the check returned %+v", p.result)
	}
	age(0, 0)
	wantError(t, s.ended(s.start()), "renewed lease 1")
	age(1, 0)
	must(t, s.ended(s.start()))

	age(1, s.source.lease(1).TTL-2030, 0) // a renewal is due in half a minute
	wantError(t, s.ended(s.start(func(o *Options) { o.Interval = 4 * time.Second })), "renewed lease 1")
}

// Whenever the migration lists the source's leases, another one expires.
func testExpiryDoesNotDelayTheCutover(t *testing.T, s *scenario) {
	const leases = 60
	for id := int64(1); id <= leases; id++ {
		s.source.grant(id, 3600)
		s.source.put(fmt.Sprint(id), "", id)
	}
	editResponses(s.member, "LeaseTimeToLive", func(r *pb.LeaseTimeToLiveResponse) { r.TTL = 0 })
	due := *s.member.edit.Load()
	editResponses(s.member, "LeaseLeases", func(r *pb.LeaseLeasesResponse) {
		if len(r.Leases) > 0 {
			_, _ = s.source.LeaseRevoke(s.source.ctx, &pb.LeaseRevokeRequest{ID: r.Leases[0].ID})
		}
	})
	expire := *s.member.edit.Load()
	s.member.edit.Store(new(func(method string, r []byte) []byte { return due(method, expire(method, r)) }))
	p := s.start(cutover, func(o *Options) { o.QuietPeriod = 3 * quietPoll })
	must(t, s.ended(p))
	ours := s.target.all(0)
	must(t, compare(ours.Kvs, s.source.all(p.result.Revision).Kvs, p.result.Revision))
	kept, err := s.target.LeaseLeases(s.target.ctx, &pb.LeaseLeasesRequest{})
	if must(t, err); ours.Count < leases/2 || len(kept.Leases) != len(ours.Kvs) {
		t.Errorf("the keyspace has %d of %d keys, and %d leases", ours.Count, leases, len(kept.Leases))
	}
	must(t, s.ended(s.start()))
}

func testLastDeletionIsNotSkipped(t *testing.T, s *scenario) {
	s.source.put("kept", "", 0)
	s.source.put("old", "", 0)
	last := s.source.del("old", "")
	file := snapshotWithHistory(t, s.source.events(s.source.watch(1), last), last)
	s.member = startProxy(t, s.source, file)
	must(t, s.ended(s.start(cutover)))

	path := filepath.Join(t.TempDir(), "db")
	must(t, os.WriteFile(path, file, 0o600))
	rows, snapshot, err := keyspaces.OpenSnapshot(t.Context(), path, "imported", true)
	must(t, err)
	defer func() { _ = rows.Close() }()
	_, err = keyspaces.Load(t.Context(), s.n.c, rows,
		keyspaces.Options{Revision: last, EndsWithDeletion: snapshot.EndsWithDeletion})
	must(t, err)

	for _, at := range []*side{s.target, s.n.use(t, "imported")} {
		if got := at.all(last); got.Count != 1 {
			t.Errorf("the last revision has %v", got)
		}
		behind, current := at.watch(last), at.watch(last+1)
		at.events(current, at.put("new", "", 0))
		if r, err := behind.Recv(); r.GetCompactRevision() != last+1 {
			t.Errorf("a watch from the deletion got %v, %v", r, err)
		}
	}
}

func TestLeasesThatABaselineOmitsAreNotNew(t *testing.T) {
	t.Parallel()
	b, live := &baseline{leases: sourceLeases{}}, map[int64]bool{}
	for id := range int64(maxStoredLeases + 10) {
		b.leases[id], live[id] = &metapb.SourceLease{Id: id}, true
	}
	record := &metapb.MigrationRecord{CutoverRevision: 5, Baseline: b.encode(5)}
	if n := len(record.Baseline.Leases); n != maxStoredLeases {
		t.Errorf("the record has %d leases", n)
	}
	must(t, cutoverBaseline(record).checkLeases(live, 0))
	live[0xfffff] = true
	wantError(t, cutoverBaseline(record).checkLeases(live, 0), "granted lease fffff")
	record.CutoverRevision++ // release 0.3.0 took over
	must(t, cutoverBaseline(record).checkLeases(live, 0))
	record.Baseline = nil
	must(t, cutoverBaseline(record).checkLeases(live, 0))
}
