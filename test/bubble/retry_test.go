package bubble

import (
	"context"
	"errors"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/flotilla-kv/flotilla/backup/restore"
	"github.com/flotilla-kv/flotilla/backup/target"
	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/ops"
	"github.com/flotilla-kv/flotilla/ops/clockstep"
	"github.com/flotilla-kv/flotilla/ops/mode"
	"github.com/flotilla-kv/flotilla/ops/observe"
	"github.com/flotilla-kv/flotilla/ops/rebuild"
	"github.com/flotilla-kv/flotilla/ops/record"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
)

// startFiniteTools starts tools that connect at once, and begin their work when begin is closed.
// Their timeouts outlast the test.
func startFiniteTools(s *Site, b *Bucket, begin <-chan struct{}) map[string]*Process {
	o, all := restore.Options{Timeout: time.Hour}, map[string]*Process{}
	errOf := func(_ any, err error) error { return err }
	for name, run := range map[string]func(context.Context, Tool) error{
		"restore": func(ctx context.Context, t Tool) error {
			return errOf(restore.Run(ctx, t.Client, t.Backup, o))
		},
		"promote": func(ctx context.Context, t Tool) error {
			return errOf(restore.Promote(ctx, t.Client, t.Backup, restore.PromoteOptions{Options: o}))
		},
		"verify": func(ctx context.Context, t Tool) error {
			return errOf(restore.VerifyStandby(ctx, t.Client, t.Backup, o))
		},
		"import": func(ctx context.Context, t Tool) error {
			im := restore.Import{Keys: 1, Prefix: []byte{1}, Timeout: o.Timeout}
			return restore.MarkImport(ctx, t.Client, im, context.Context.Err)
		},
		"mode": func(ctx context.Context, t Tool) error {
			return mode.New(ops.Conn{Client: t.Client, Timeout: o.Timeout}).Demote(ctx)
		},
		"clock sync": func(ctx context.Context, t Tool) error {
			return errOf(clockstep.Run(ctx, t.Client, time.Hour, o.Timeout))
		},
		"recover": func(ctx context.Context, t Tool) error {
			return recoveryMarker(t.Client).Create(ctx)
		},
		"events": func(ctx context.Context, t Tool) error {
			return errOf(observe.New(t.Client).Events(ctx, observe.EventsOptions{}))
		},
		"top": func(ctx context.Context, t Tool) error {
			return errOf(observe.New(t.Client).Top(ctx, observe.TopOptions{}))
		},
	} {
		all[name] = s.Go(name, b, func(ctx context.Context, t Tool) error {
			select {
			case <-begin:
			case <-ctx.Done():
			}
			return run(ctx, t)
		})
	}
	return all
}

func recoveryMarker(c *client.Client) *rebuild.Marker {
	r := &rebuild.Cluster{Conn: ops.Conn{Client: c, Timeout: time.Hour}}
	return r.NewMarker(&adminpb.RecoveryPlan{Started: 1, Backup: &adminpb.RecoveryBackup{}})
}

func TestToolsOutlastAnOutageButNotTheirCluster(t *testing.T) {
	Run(t, func(t *testing.T, w *World) {
		a, b, replaced := w.Site("a", 1), w.Site("b", 1), make(chan struct{})
		tools := startFiniteTools(b, a.Bucket(), replaced)
		tools["agent"] = a.StartAgent()
		a.AwaitBackup()
		tools["standby"] = b.StartStandby(a, restore.Options{})
		_, err := a.Client().Put(t.Context(), []byte("k"), nil)
		w.check(err)
		b.AwaitCopy(a)
		tools["spare agent"], tools["waiting agent"] = a.StartAgent(), b.StartAgent()
		tools["spare standby"] = b.StartStandby(a, restore.Options{})
		time.Sleep(5 * time.Second)
		a.Kill()
		b.Kill()
		time.Sleep(time.Minute)
		for name, p := range tools {
			if !p.Running() {
				t.Errorf("%s ended during an outage: %v", name, p.Wait())
			}
		}
		a.Rebuild()
		b.Rebuild()
		close(replaced)
		time.Sleep(30 * time.Second)
		for name, p := range tools {
			if p.Running() {
				t.Errorf("%s still runs:\n%s", name, p.Log())
			} else if err := p.Wait(); !errors.Is(err, client.ErrClusterReplaced) || ops.Transient(err) {
				t.Errorf("%s ended with %v", name, err)
			}
		}
	})
}

func TestIdleStandbyListsItsBucketAboutOnceASecond(t *testing.T) {
	Run(t, func(t *testing.T, w *World) {
		a, b := w.Site("a", 1), w.Site("b", 1)
		agent := a.StartAgent()
		a.AwaitBackup()
		b.StartStandby(a, restore.Options{})
		_, err := a.Client().Put(t.Context(), []byte("k"), nil)
		w.check(err)
		b.AwaitCopy(a)
		agent.Kill()
		var listings atomic.Int64
		a.Bucket().SetFaults(func(op target.Op, _ string) (none target.Fault) {
			if op == target.OpList {
				listings.Add(1)
			}
			return none
		})
		time.Sleep(time.Minute)
		if n := listings.Load(); n < 60 || n > 90 {
			t.Errorf("%d listings in a minute", n)
		}
	})
}

// losingReplies returns a client that loses the replies to as many writes of records as lose says.
func losingReplies(s *Site, lose *atomic.Int64) *client.Client {
	intercept := func(ctx context.Context, method string, request, reply any, conn *grpc.ClientConn,
		invoke grpc.UnaryInvoker, opts ...grpc.CallOption,
	) error {
		err := invoke(ctx, method, request, reply, conn, opts...)
		if r, _ := request.(*adminpb.BackupRecordsRequest); r.GetChange() != nil && lose.Add(-1) >= 0 {
			return status.Error(codes.Unavailable, "the reply was lost")
		}
		return err
	}
	c, err := client.Open(s.w.t.Context(), endpoints(s.IPs()), s.Tools.Dialer(),
		client.WithDialOptions(grpc.WithChainUnaryInterceptor(intercept)))
	s.w.check(err)
	s.w.t.Cleanup(func() { _ = c.Close() })
	return c
}

func TestHolderRecoversFromLostReplies(t *testing.T) {
	Run(t, func(t *testing.T, w *World) {
		var lose atomic.Int64
		ctx, c := t.Context(), losingReplies(w.Site("a", 1), &lose)
		m := record.Restore{Header: record.Header{Name: "m", Owner: "ann"}}
		h := record.NewHolder(ops.Conn{Client: c, Timeout: time.Second}, m.Header)
		lose.Store(2)
		w.check(h.Put(ctx, m))
		lose.Store(1000) // the renewal gives up without learning its revision
		w.check(h.Renew(ctx))
		lose.Store(0)
		w.check(h.Put(ctx, m))
		lose.Store(2)
		m.Owner = "" // so the owner cannot identify the first attempt
		w.check(h.Put(ctx, m))
		lose.Store(2)
		w.check(h.Remove(ctx))
		if left, err := record.New(c).Restores(ctx); len(left) > 0 || err != nil {
			t.Errorf("%v are left, %v", left, err)
		}
	})
}

func TestHolderStopsItsWorkWhenItLosesTheMarker(t *testing.T) {
	Run(t, func(t *testing.T, w *World) {
		ctx, conn := t.Context(), ops.Conn{Client: w.Site("a", 1).Client()}
		claim := func(owner string) *record.Holder {
			m, _ := record.New(conn.Client).Restore(ctx, "m")
			m.Name, m.Owner = "m", owner
			h := record.NewHolder(conn, m.Header)
			w.check(h.Put(ctx, m))
			return h
		}
		stops := func(h *record.Holder, why string) {
			ctx, cancel := context.WithTimeout(ctx, time.Minute)
			defer cancel()
			err := record.RenewDuring(ctx, record.RenewEvery, h.Renew,
				func(ctx context.Context) error { <-ctx.Done(); return ctx.Err() })
			if !errors.Is(err, client.ErrConflict) || !strings.Contains(err.Error(), why) {
				t.Errorf("got %v, want a conflict with %q", err, why)
			}
		}
		ann, bob := claim("ann"), claim("bob")
		stops(ann, "still running (bob)")
		if err := ann.Remove(ctx); !errors.Is(err, client.ErrConflict) {
			t.Errorf("removing the successor's marker returned %v", err)
		}
		w.check(record.New(conn.Client).RemoveRestore(ctx, "m", 0))
		stops(bob, "abandoned")
	})
}

func TestRunsOfARecoveryShareItsMarker(t *testing.T) {
	Run(t, func(t *testing.T, w *World) {
		var lose atomic.Int64
		ctx, c := t.Context(), losingReplies(w.Site("a", 1), &lose)
		stored := func() record.Restore {
			m, err := record.New(c).Restore(ctx, "recover-1")
			w.check(err)
			return m
		}
		first := recoveryMarker(c)
		lose.Store(2)
		w.check(first.Create(ctx))
		owner := stored().Owner
		w.check(recoveryMarker(c).Create(ctx))
		var during record.Restore
		err := first.RenewDuring(ctx, func() error {
			time.Sleep(record.RenewEvery + time.Second)
			during, _ = record.New(c).Restore(ctx, "recover-1")
			return context.Canceled
		})
		if after := stored(); err == nil || during.Owner != owner || after.Owner != "" {
			t.Errorf("the owners were %q, %q and %q, and the error %v", owner, during.Owner, after.Owner, err)
		}
	})
}

// A demoted cluster refuses its clients with a final error, which must not end these tools.
func TestToolsKeepWorkingOnADemotedCluster(t *testing.T) {
	Run(t, func(t *testing.T, w *World) {
		a, b := w.Site("a", 1), w.Site("b", 1)
		follow := func(s, primary *Site) *Process {
			p := s.StartStandby(primary, restore.Options{Replace: true})
			_, err := primary.Client().Put(t.Context(), []byte("k"), nil)
			w.check(err)
			s.AwaitCopy(primary)
			return p
		}
		first := a.StartAgent()
		a.AwaitBackup()
		follow(b, a)
		_, err := b.Promote(a, restore.PromoteOptions{Primary: a.Client()})
		w.check(err)
		w.check(first.Stop())
		tools := []*Process{a.StartAgent(), b.StartAgent()}
		b.AwaitBackup()
		tools = append(tools, follow(a, b), follow(a, b)) // the second fences the first
		time.Sleep(15 * time.Second)
		for _, p := range tools {
			if !p.Running() {
				t.Errorf("a tool has ended:\n%s", p.Log())
			}
		}
	})
}

func TestRetryEndsWhenASmallerClusterTakesOver(t *testing.T) {
	Run(t, func(t *testing.T, w *World) {
		a := w.Site("a", 2)
		c := w.Clients.Open(a.IPs()...)
		a.Kill()
		a.Nodes = a.Nodes[:1]
		a.Rebuild()
		_, err := ops.Retry(t.Context(), ops.Conn{Client: c, Timeout: time.Minute}, record.New(c).Mode)
		if !errors.Is(err, client.ErrClusterReplaced) {
			t.Errorf("got %v", err)
		}
	})
}
