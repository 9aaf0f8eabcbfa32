package etcd

import (
	"bytes"
	"context"
	"fmt"
	"log/slog"
	"path/filepath"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"

	"github.com/flotilla-kv/flotilla/etcd/keyspace"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

const farTrip = 100 * time.Millisecond

// follower is a node whose leader is far away, on a fake clock. Its replica advances only when the
// test says so. Until then, it has none.
type follower struct {
	*memory
	t      *testing.T
	floors Floors
	leader *Server // another node, next to the leader

	closed, term atomic.Uint64
	cutOff       atomic.Bool
	delay        func(*kv.Request) time.Duration

	counting       sync.Mutex
	inFlight, peak int
}

func withFollower(t *testing.T, test func(t *testing.T, f *follower, s *Server)) {
	synctest.Test(t, func(t *testing.T) {
		f := &follower{memory: newMemory(), t: t, delay: func(*kv.Request) time.Duration { return farTrip }}
		f.leader = serve(t, f.memory)
		f.term.Store(1)
		put(t, f.leader, "k")
		test(t, f, f.port())
	})
}

// port returns another server of the node.
func (f *follower) port() *Server {
	dir := f.t.TempDir()
	s := New(Config{
		Backend: f, Logger: slog.New(slog.DiscardHandler), Floors: &f.floors, ReadLocal: f.memory.Do,
		Replica: func([]byte) Replica {
			if f.closed.Load() == 0 {
				return Replica{}
			}
			return Replica{Closed: hlc.Timestamp(f.closed.Load()), Term: f.term.Load()}
		},
		Age:           func(hlc.Timestamp) time.Duration { return 0 },
		LeaderSuspect: func([]byte) bool { return f.cutOff.Load() },
		Scratch:       func(int64) (string, error) { return filepath.Join(dir, "snapshot"), nil },
	})
	s.ctx = f.t.Context()
	f.t.Cleanup(s.running.Wait)
	return s
}

func (f *follower) Do(ctx context.Context, r *kv.Request) (*kv.Response, error) {
	f.count(1)
	defer f.count(-1)
	arrives := time.After(f.delay(r))
	if f.cutOff.Load() {
		arrives = nil
	}
	select {
	case <-arrives:
		return f.memory.Do(ctx, r)
	case <-ctx.Done():
		return nil, ctx.Err()
	}
}

func (f *follower) count(n int) {
	f.counting.Lock()
	defer f.counting.Unlock()
	f.inFlight += n
	f.peak = max(f.peak, f.inFlight)
}

func (f *follower) catchUp() { f.closed.Store(uint64(f.replica(nil).Closed)) }

// takes fails the test unless a call takes so many whole round trips.
func (f *follower) takes(want int, what string, call func()) {
	f.t.Helper()
	began := time.Now()
	call()
	if got := int(time.Since(began) / farTrip); got != want {
		f.t.Errorf("%s took %d round trips, want %d", what, got, want)
	}
}

func serializableGet(t *testing.T, s *Server) (revision int64) {
	t.Helper()
	return do(t, s.Range, &pb.RangeRequest{Key: []byte("k"), Serializable: true}).Header.Revision
}

func TestALocalReadIncludesWhatTheNodeHasReturned(t *testing.T) {
	t.Parallel()
	for name, learn := range map[string]func(t *testing.T, f *follower, s *Server) (revision int64){
		"a write": func(t *testing.T, _ *follower, s *Server) int64 { return put(t, s, "k") },
		"a read": func(t *testing.T, f *follower, s *Server) int64 {
			put(t, f.leader, "k")
			return do(t, s.Range, &pb.RangeRequest{Key: []byte("k")}).Header.Revision
		},
		"a transaction that writes nothing": func(t *testing.T, f *follower, s *Server) int64 {
			put(t, f.leader, "k")
			return do(t, s.Txn, &pb.TxnRequest{}).Header.Revision
		},
		"an event": func(t *testing.T, f *follower, s *Server) int64 {
			w := open(t, s)
			w.watch(t, &pb.WatchCreateRequest{Key: []byte("k")})
			<-f.began
			put(t, f.leader, "k")
			return w.next(t).Header.Revision
		},
		"a response before a restart": func(t *testing.T, f *follower, s *Server) int64 {
			revision := put(t, s, "k")
			clear(f.floors.byHead)
			return revision
		},
	} {
		t.Run(name, func(t *testing.T) {
			withFollower(t, func(t *testing.T, f *follower, s *Server) {
				f.catchUp()
				serializableGet(t, s)
				f.takes(0, "a read of a current replica", func() { serializableGet(t, s) })
				want := learn(t, f, f.port())
				if got := serializableGet(t, s); got != want {
					t.Errorf("a read returned revision %d after the node had returned %d", got, want)
				}
				time.AfterFunc(farTrip/10, f.catchUp)
				f.takes(0, "a read while the replica catches up", func() {
					if got := serializableGet(t, s); got != want {
						t.Errorf("the replica returned revision %d, want %d", got, want)
					}
				})
			})
		})
	}
}

func TestALocalReadIncludesWritesWithoutARevision(t *testing.T) {
	t.Parallel()
	for name, around := range map[string]func(f *follower, write func()){
		"with a floor": func(_ *follower, write func()) { write() },
		"before a restart": func(f *follower, write func()) {
			write()
			clear(f.floors.byHead)
		},
		"before the node had a replica": func(f *follower, write func()) {
			closed := f.closed.Swap(0)
			write()
			f.closed.Store(closed)
		},
	} {
		t.Run(name, func(t *testing.T) {
			withFollower(t, func(t *testing.T, f *follower, s *Server) {
				f.catchUp()
				around(f, func() { do(t, s.LeaseGrant, &pb.LeaseGrantRequest{TTL: 5}) })
				list := func() {
					if got := do(t, s.LeaseLeases, &pb.LeaseLeasesRequest{}).Leases; len(got) != 1 {
						t.Errorf("after a grant, the leases are %v", got)
					}
				}
				f.takes(1, "the first list", list)
				f.takes(1, "the second list", list)
				f.catchUp()
				f.takes(0, "a list of a current replica", list)
			})
		})
	}
}

func TestTheFloorsOfRemovedKeyspacesMakeRoom(t *testing.T) {
	t.Parallel()
	withFollower(t, func(t *testing.T, f *follower, s *Server) {
		for i := range maxFloors {
			f.floors.findOrAdd(kv.KeyspaceHead(fmt.Sprint("removed-", i)))
		}
		f.catchUp()
		serializableGet(t, s)
		f.takes(0, "a read of a current replica", func() { serializableGet(t, s) })
		if n := len(f.floors.byHead); n > maxFloors {
			t.Errorf("there are %d floors", n)
		}
	})
}

func TestACutOffNodeServesWhatItsReplicaHas(t *testing.T) {
	t.Parallel()
	withFollower(t, func(t *testing.T, f *follower, s *Server) {
		f.catchUp()
		want := put(t, s, "k")
		f.cutOff.Store(true)
		time.Sleep(time.Second)
		if got := serializableGet(t, s); got != want-1 {
			t.Errorf("a read below the floor returned revision %d, want %d", got, want-1)
		}
		if now := do(t, s.Status, &pb.StatusRequest{}); now.Header.Revision != want || now.Leader != 0 {
			t.Errorf("the status is %v, want revision %d and no leader", now, want)
		}
		f.catchUp()
		if got := serializableGet(t, s); got != want {
			t.Errorf("a read returned revision %d, want %d", got, want)
		}
	})
}

func TestTheLeaderServesWhatTheReplicaCannot(t *testing.T) {
	t.Parallel()
	for name, prepare := range map[string]func(t *testing.T, f *follower, s *Server, r *pb.RangeRequest){
		"without a replica":   func(_ *testing.T, f *follower, _ *Server, _ *pb.RangeRequest) { f.closed.Store(0) },
		"in a new term":       func(_ *testing.T, f *follower, _ *Server, _ *pb.RangeRequest) { f.term.Add(1) },
		"at a later revision": func(_ *testing.T, _ *follower, _ *Server, r *pb.RangeRequest) { r.Revision = 3 },
		"if it stays behind": func(t *testing.T, _ *follower, s *Server, _ *pb.RangeRequest) {
			time.Sleep(2 * floorRefresh)
			serializableGet(t, s)
			time.Sleep(2 * farTrip)
		},
		"if it is near and busy": func(t *testing.T, f *follower, s *Server, _ *pb.RangeRequest) {
			f.floors.find(kv.KeyspaceHead(DefaultKeyspace)).roundTrip = nearLeader / 2
		},
	} {
		t.Run(name, func(t *testing.T) {
			withFollower(t, func(t *testing.T, f *follower, s *Server) {
				f.catchUp()
				serializableGet(t, s)
				want, r := put(t, f.leader, "k"), &pb.RangeRequest{Key: []byte("k"), Serializable: true}
				if got := serializableGet(t, s); got != want-1 {
					t.Errorf("the replica returned revision %d, want %d", got, want-1)
				}
				prepare(t, f, s, r)
				if got := do(t, s.Range, r).Header.Revision; got != want {
					t.Errorf("a read returned revision %d, want %d", got, want)
				}
			})
		})
	}
}

func TestOnlyTheLeaderDeniesARequest(t *testing.T) {
	t.Parallel()
	withFollower(t, func(t *testing.T, f *follower, s *Server) {
		do(t, f.leader.UserAdd, &pb.AuthUserAddRequest{Name: "root", Password: "p"})
		do(t, f.leader.UserGrantRole, &pb.AuthUserGrantRoleRequest{User: "root", Role: "root"})
		do(t, f.leader.AuthEnable, &pb.AuthEnableRequest{})
		f.catchUp()
		for what, err := range map[string]error{
			"compact": errorOf(f.port().Compact(t.Context(), &pb.CompactionRequest{Revision: 2})),
			"alarm":   errorOf(f.port().Alarm(t.Context(), &pb.AlarmRequest{})),
			"status":  errorOf(f.port().Status(t.Context(), &pb.StatusRequest{})),
			"members": errorOf(f.port().MemberList(t.Context(), &pb.MemberListRequest{})),
		} {
			expectError(t, what+" without a token", err, rpctypes.ErrGRPCUserEmpty)
		}
		login := do(t, f.leader.Authenticate, &pb.AuthenticateRequest{Name: "root", Password: "p"})
		_, err := f.leader.AuthDisable(withToken(t.Context(), login.Token), &pb.AuthDisableRequest{})
		expectError(t, "auth disable", err, nil)
		serializableGet(t, s)
		do(t, f.port().Status, &pb.StatusRequest{})
		do(t, f.port().MemberList, &pb.MemberListRequest{})
		open(t, f.port()).watch(t, &pb.WatchCreateRequest{Key: []byte("k")})
	})
}

func TestTheReplicaServesTheFurtherPagesOfARange(t *testing.T) {
	t.Parallel()
	withFollower(t, func(t *testing.T, f *follower, s *Server) {
		const keys = 2*keyspace.PageBytes>>20 + 1
		for i := range keys {
			do(t, f.leader.Put, &pb.PutRequest{Key: fmt.Append(nil, "p", i), Value: make([]byte, 1<<20)})
		}
		f.catchUp()
		put(t, f.leader, "pz") // on the last page
		all := &pb.RangeRequest{Key: []byte("p"), RangeEnd: []byte("q")}
		for _, trips := range []int{4, 1} { // three pages, and two short waits for the replica
			f.takes(trips, "a range", func() {
				got := do(t, s.Range, all).Kvs
				if len(got) != keys+1 || !bytes.Equal(got[keys].Key, []byte("pz")) {
					t.Errorf("the range has %d keys, want %d", len(got), keys+1)
				}
			})
			f.catchUp()
			do(t, f.leader.LeaseGrant, &pb.LeaseGrantRequest{TTL: 5}) // the leader reads above the replica
		}
	})
}

type discardedSnapshot struct {
	grpc.ServerStream
	ctx      context.Context
	revision int64
}

func (d *discardedSnapshot) Context() context.Context { return d.ctx }

func (d *discardedSnapshot) Send(r *pb.SnapshotResponse) error {
	d.revision = r.Header.Revision
	return nil
}

func TestASnapshotIsCurrentAndDoesNotReadLeasesInTurn(t *testing.T) {
	t.Parallel()
	for _, leases := range []int{10, 100} {
		withFollower(t, func(t *testing.T, f *follower, s *Server) {
			for range leases {
				do(t, f.leader.LeaseGrant, &pb.LeaseGrantRequest{TTL: 5})
			}
			want, saved := put(t, f.leader, "k"), &discardedSnapshot{ctx: t.Context()}
			save := func() {
				if err := s.Snapshot(&pb.SnapshotRequest{}, saved); err != nil || saved.revision != want {
					t.Errorf("the snapshot has revision %d, want %d: %v", saved.revision, want, err)
				}
			}
			f.takes(6, "a snapshot without a replica", save)
			f.catchUp()
			f.takes(1, "a snapshot of the replica", save)
			want = put(t, f.leader, "k")
			save()
		})
	}
}

func TestACutOffNodeReturnsTheErrorsOfItsReplica(t *testing.T) {
	t.Parallel()
	withFollower(t, func(t *testing.T, f *follower, s *Server) {
		do(t, f.leader.Compact, &pb.CompactionRequest{Revision: put(t, f.leader, "k")})
		do(t, f.leader.UserAdd, &pb.AuthUserAddRequest{Name: "root", Password: "p"})
		do(t, f.leader.UserGrantRole, &pb.AuthUserGrantRoleRequest{User: "root", Role: "root"})
		do(t, f.leader.AuthEnable, &pb.AuthEnableRequest{})
		login := do(t, f.leader.Authenticate, &pb.AuthenticateRequest{Name: "root", Password: "p"})
		f.catchUp()
		f.cutOff.Store(true)
		// The first read succeeds only after an error has told the port to load the users.
		for _, c := range []struct {
			revision int64
			want     error
		}{{0, nil}, {2, rpctypes.ErrGRPCCompacted}, {9, rpctypes.ErrGRPCFutureRev}} {
			_, err := s.Range(withToken(t.Context(), login.Token),
				&pb.RangeRequest{Key: []byte("k"), Revision: c.revision, Serializable: true})
			expectError(t, "a serializable read", err, c.want)
		}
	})
}

func TestTheFloorFallsWhenAMigrationLowersTheRevision(t *testing.T) {
	t.Parallel()
	withFollower(t, func(t *testing.T, f *follower, s *Server) {
		for range 10 {
			put(t, s, "k")
		}
		f.catchUp()
		do(t, s.DeleteRange, &pb.DeleteRangeRequest{Key: []byte("k")})
		f.catchUp()
		const id, source = keyspace.Migration(1), 5
		for _, request := range [][]byte{
			id.Begin(&metapb.MigrationRecord{}), id.Reset(&metapb.MigrationRecord{Verified: source}),
			id.Wrap(keyspace.Encode(keyspace.BeginImport(1))),
			id.Wrap(keyspace.Encode(keyspace.FinishImport(1, source))),
			id.Leases(&metapb.MigrationLeases{CutoverRevision: source}),
		} {
			r := &kv.Request{Verb: kv.VerbRun, Key: kv.KeyspaceHead(DefaultKeyspace), Value: request}
			if resp, err := f.memory.Do(t.Context(), r); err != nil || !keyspace.Succeeded(resp.Value) {
				t.Fatalf("a step of the migration returned %v, %v", resp, err)
			}
		}
		current := func() int64 { return do(t, s.Range, &pb.RangeRequest{Key: []byte("k")}).Header.Revision }
		for _, step := range []func(){
			func() {}, // the replica is still at the old, higher revision
			f.catchUp,
			func() { put(t, f.leader, "k") },
		} {
			step()
			current()
			want := current()
			if got := serializableGet(t, s); got != want {
				t.Errorf("a read returned revision %d after the node had returned %d", got, want)
			}
			if got := do(t, s.Status, &pb.StatusRequest{}).Header.Revision; got != want {
				t.Errorf("the status has revision %d, want %d", got, want)
			}
		}
		f.catchUp()
		f.takes(0, "a read of a current replica", func() { serializableGet(t, s) })
	})
}
