package bubble

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/flotilla-kv/flotilla/backup/restore"
	"github.com/flotilla-kv/flotilla/proto/apipb"
)

const ownerTTL = 30 * time.Second

// keyOwners is two sessions and two leases at site a. Each has two keys, and had a third one until
// that was overwritten.
type keyOwners struct {
	*World
	a, b     *Site
	sessions []uint64
	leases   []int64
}

func newKeyOwners(w *World) *keyOwners {
	o, ctx := &keyOwners{World: w, a: w.Site("a", 1), b: w.Site("b", 1)}, w.t.Context()
	api, etcd := o.clients(o.a)
	put := func(key string, session uint64, lease int64) {
		write := &apipb.Write{Key: []byte(key), Operation: &apipb.Write_Put{Put: []byte(key)}}
		if session != 0 {
			write.Lifetime = &apipb.Write_Session{Session: session}
		}
		_, err := api.Commit(ctx, &apipb.CommitRequest{Writes: []*apipb.Write{write}})
		w.check(err)
		_, err = etcd.Put(ctx, &pb.PutRequest{Key: write.Key, Value: write.Key, Lease: lease})
		w.check(err)
	}
	for i := range 2 {
		s, err := api.CreateSession(ctx, &apipb.CreateSessionRequest{TtlMs: uint64(ownerTTL.Milliseconds())})
		w.check(err)
		l, err := etcd.LeaseGrant(ctx, &pb.LeaseGrantRequest{TTL: int64(ownerTTL.Seconds())})
		w.check(err)
		o.sessions, o.leases = append(o.sessions, s.Session), append(o.leases, l.ID)
		for _, key := range []string{"lock", "member", "overwritten"} {
			put(fmt.Sprint(key, i), s.Session, l.ID)
		}
		put(fmt.Sprint("overwritten", i), 0, 0)
	}
	o.a.StartAgent()
	o.a.AwaitBackup()
	return o
}

func (o *keyOwners) clients(s *Site) (apipb.KVClient, Etcd) {
	return o.Clients.API(s.IPs()[0]), o.Clients.Etcd(s.IPs()[0], "app")
}

// startStandby returns once site b has a copy, and stops the standby's process.
func (o *keyOwners) startStandby() {
	p := o.b.StartStandby(o.a, restore.Options{})
	o.b.await("the first copy", func(context.Context) error {
		if r := o.b.Mode().GetStandby(); r.GetApplied() == 0 {
			return fmt.Errorf("its record is %v", r)
		}
		return nil
	})
	o.check(p.Stop())
}

// keepLeaseAlive sends one keep-alive, and reports whether the lease exists.
func keepLeaseAlive(ctx context.Context, e Etcd, id int64) (bool, error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	stream, err := e.LeaseKeepAlive(ctx)
	if err != nil {
		return false, err
	}
	_ = stream.Send(&pb.LeaseKeepAliveRequest{ID: id}) // Recv reports a failure
	r, err := stream.Recv()
	return r.GetTTL() > 0, err
}

// verify lets the owners send keep-alives to site b, from its opening until after their TTL.
func (o *keyOwners) verify(survive bool) {
	t, ctx := o.t, o.t.Context()
	api, etcd := o.clients(o.b)
	want := strings.Fields("lock0 lock1 member0 member1 overwritten0 overwritten1")
	for step, pause := range []time.Duration{0, ownerTTL * 9 / 10, ownerTTL / 2} {
		time.Sleep(pause)
		for i, id := range o.sessions {
			_, err := api.KeepAlive(ctx, &apipb.SessionRequest{Session: id})
			if survive && err != nil || !survive && status.Code(err) != codes.NotFound {
				t.Errorf("step %d: a session's keep-alive returned %v", step, err)
			}
			if alive, err := keepLeaseAlive(ctx, etcd, o.leases[i]); err != nil || alive != survive {
				t.Errorf("step %d: a lease's keep-alive returned %v, %v", step, alive, err)
			}
		}
		var attached, leased []string
		for row, err := range o.b.Client().Scan(ctx, nil, nil) {
			o.check(err)
			attached = append(attached, string(row.Value))
		}
		r, err := etcd.Range(ctx, &pb.RangeRequest{Key: []byte{0}, RangeEnd: []byte{0}})
		o.check(err)
		for _, kv := range r.Kvs {
			leased = append(leased, string(kv.Value))
		}
		if step == 2 && !survive {
			want = want[4:]
		}
		if !slices.Equal(attached, want) || !slices.Equal(leased, want) {
			t.Errorf("step %d: the native keys are %v, and etcd's %v; want %v", step, attached, leased, want)
		}
	}
}

func TestSessionsAndLeasesSurviveAPlannedSwitch(t *testing.T) {
	Run(t, func(_ *testing.T, w *World) {
		o := newKeyOwners(w)
		o.startStandby()
		_, err := o.b.Promote(o.a, restore.PromoteOptions{Primary: o.a.Client()})
		w.check(err)
		o.verify(true)
	})
}

func TestSessionsAndLeasesGetNewIDsInARestore(t *testing.T) {
	Run(t, func(_ *testing.T, w *World) {
		o := newKeyOwners(w)
		w.check(o.b.Go("restore", o.a.Bucket(), func(ctx context.Context, t Tool) error {
			_, err := restore.Run(ctx, t.Client, t.Backup, restore.Options{})
			return err
		}).Wait())
		o.verify(false)
	})
}

func TestSessionsAndLeasesGetNewIDsInAnUnplannedPromotion(t *testing.T) {
	Run(t, func(_ *testing.T, w *World) {
		o := newKeyOwners(w)
		o.startStandby()
		o.a.Kill()
		_, err := o.b.Promote(o.a, restore.PromoteOptions{})
		w.check(err)
		o.verify(false)
	})
}

// Each attempt is killed one round trip later than the one before.
func TestSessionsAndLeasesGetNewIDsInAnInterruptedPromotion(t *testing.T) {
	Run(t, func(t *testing.T, w *World) {
		o := newKeyOwners(w)
		o.startStandby()
		o.a.Kill()
		time.Sleep(10 * time.Second) // so that no attempt waits for the primary's clock
		for sends := 1; ; sends++ {
			p := o.b.Go("promote", o.a.Bucket(), func(ctx context.Context, t Tool) error {
				t.AbortAfter(sends)
				_, err := restore.Promote(ctx, t.Client, t.Backup, restore.PromoteOptions{})
				return err
			})
			if err := p.Wait(); err == nil && sends > 10 {
				t.Logf("attempt %d succeeded", sends)
				break
			} else if err == nil || sends == 500 {
				t.Fatalf("attempt %d returned %v", sends, err)
			}
		}
		o.verify(false)
	})
}
