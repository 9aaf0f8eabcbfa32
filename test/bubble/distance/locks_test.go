package distance

import (
	"context"
	"fmt"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/client/recipes"
	"github.com/flotilla-kv/flotilla/cmd/clitest"
	"github.com/flotilla-kv/flotilla/ops"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/apipb"
	"github.com/flotilla-kv/flotilla/server"
	"github.com/flotilla-kv/flotilla/test/bubble"
	"github.com/flotilla-kv/flotilla/test/wait"
)

// holdTime lets the transaction that took a lock resolve its locks and delete its record. An earlier
// release waits for the first, and for the second only if it meets the leader's periodic sweep.
const holdTime = 10 * roundTrip

// In regions, a read takes one round trip and a write two. Attaching a key and ending a session each
// write two ranges in turn: the session's range decides, after the other has locked its keys.
var _ = register("locks",
	operation{
		name: "API: a free lock with its session", regions: 13, client: 4,
		manual:  "API: take and release a free lock with its session",
		prepare: func(c *cluster, _ int) func() { return c.apiLock() },
	},
	operation{
		name: "flotilla lock", regions: 11, client: 8, manual: "`flotilla lock`",
		prepare: func(c *cluster, _ int) func() { return c.lockCommand() },
	},
	operation{
		name: "Go: Lock", regions: 5, client: 3,
		prepare: func(c *cluster, _ int) func() {
			s, m := c.session(), recipes.NewMutex(c.db, []byte(c.prefix()))
			return func() { c.lock(m, s) }
		},
	},
	operation{
		name: "Go: Unlock", regions: 3, client: 2,
		prepare: func(c *cluster, _ int) func() {
			name := c.prefix()
			held := c.lock(recipes.NewMutex(c.db, []byte(name)), c.session())
			time.Sleep(holdTime)
			return func() { c.must(held.Unlock(c.ctx)) }
		},
	},
	operation{
		name: "Go: a write under a lock", regions: 4, client: 3,
		prepare: func(c *cluster, _ int) func() {
			held, key := c.lock(recipes.NewMutex(c.db, []byte(c.prefix())), c.session()), []byte(c.prefix())
			return func() {
				c.must(c.db.Txn(c.ctx, func(tx *client.Tx) error {
					tx.Put(key, nil)
					return held.Check(tx)
				}))
			}
		},
	},
	operation{
		name: "Go: N locks at once", n: 10, regions: 5, client: 3,
		prepare: func(c *cluster, n int) func() {
			s, prefix := c.session(), c.prefix()
			return func() {
				c.together(n, func(i int) error {
					_, err := recipes.NewMutex(c.db, fmt.Appendf(nil, "%s%d", prefix, i)).Lock(c.ctx, s)
					return err
				})
			}
		},
	},
	operation{
		name: "Go: pass a lock on", regions: 8, client: 5,
		prepare: func(c *cluster, _ int) func() {
			m, next := recipes.NewMutex(c.db, []byte(c.prefix())), c.session()
			held, acquired := c.lock(m, c.session()), make(chan error, 1)
			go func() {
				_, err := m.Lock(c.ctx, next)
				acquired <- err
			}()
			time.Sleep(15 * roundTrip)
			return func() {
				go func() { _ = held.Unlock(c.ctx) }()
				c.must(<-acquired)
			}
		},
	},
	operation{
		name: "flotilla lock: pass a free lock on", regions: 6, client: 4,
		prepare: func(c *cluster, _ int) func() {
			name, next := c.prefix(), c.session()
			ctx, interrupt := context.WithCancel(c.ctx)
			held, done := make(chan struct{}), make(chan error, 2)
			go func() { done <- c.holdLock(ctx, name, func() { close(held) }) }()
			<-held
			go func() {
				_, err := recipes.NewMutex(c.db, []byte(name)).Lock(c.ctx, next)
				done <- err
			}()
			time.Sleep(15 * roundTrip)
			return func() {
				interrupt()
				c.must(<-done)
				c.must(<-done)
			}
		},
	},
	operation{
		name: "Go: Campaign, after another leader", regions: 5, client: 3,
		prepare: func(c *cluster, _ int) func() {
			s, name := c.session(), []byte(c.prefix())
			c.must(c.campaign(name, s).Resign(c.ctx))
			time.Sleep(3 * roundTrip)
			return func() { c.campaign(name, s) }
		},
	},
	operation{
		name: "Go: Resign", regions: 2, client: 1,
		prepare: func(c *cluster, _ int) func() {
			leadership := c.campaign([]byte(c.prefix()), c.session())
			time.Sleep(5 * roundTrip) // for what the previous operation has left running
			return func() { c.must(leadership.Resign(c.ctx)) }
		},
	},
	operation{
		name: "Go: Leader", regions: 2, client: 2,
		prepare: func(c *cluster, _ int) func() {
			name := []byte(c.prefix())
			term := c.campaign(name, c.session()).Term()
			return func() {
				leader, err := recipes.NewElection(c.db, name).Leader(c.ctx)
				c.must(err)
				c.equal("the term", leader.Term, term)
			}
		},
	},
	operation{
		name: "Go: Queue.Put, N items", n: 50, regions: 5, client: 3,
		prepare: func(c *cluster, n int) func() {
			q := recipes.NewQueue(c.db, []byte(c.prefix()))
			return func() { c.must(q.Put(c.ctx, make([][]byte, n)...)) }
		},
	},
	operation{
		name: "Go: Queue.TakeUpTo, N items", n: 50, regions: 4, client: 3,
		prepare: func(c *cluster, n int) func() {
			q := recipes.NewQueue(c.db, []byte(c.prefix()))
			c.must(q.Put(c.ctx, make([][]byte, n)...))
			return func() {
				items, err := q.TakeUpTo(c.ctx, n)
				c.must(err)
				c.equal("the number of items", len(items), n)
			}
		},
	},
	// The remaining operations have the sessions beside the client, and only the lock far away.
	operation{
		name: "API: a free lock, near the sessions' leader", regions: 8, client: 4,
		prepare: func(c *cluster, _ int) func() {
			c.leadSessions(1)
			return c.apiLock()
		},
	},
	operation{
		name: "flotilla lock, near the sessions' leader", regions: 8, client: 8,
		prepare: func(c *cluster, _ int) func() {
			c.leadSessions(1)
			return c.lockCommand()
		},
	},
)

// A commit cannot validate the session's row from a timestamp below the GC threshold.
func TestAPrefetchDoesNotSlowTheLockOfAnOldSession(t *testing.T) {
	bubble.Run(t, func(t *testing.T, w *bubble.World) {
		const gcWindow = 10 * time.Second
		site := w.Site("a", 1, func(cfg *server.Config) { cfg.GCWindow = gcWindow })
		c := &cluster{t: t, ctx: t.Context(), db: w.Clients.Open(site.IPs()...), doing: "a lock"}
		old, m := c.session(), recipes.NewMutex(c.db, []byte("lock"))
		for range 2 {
			c.must(c.session().End(c.ctx)) // leaves garbage in the sessions' range
			time.Sleep(2 * gcWindow)
		}
		w.Separate(roundTrip, w.Clients, site)
		m.Prefetch(c.ctx)
		began := time.Now()
		c.lock(m, old)
		if trips := time.Since(began) / roundTrip; trips > 3 {
			t.Errorf("Lock took %d round trips", trips)
		}
	})
}

// Every link has the longest supported round trip, with TLS, and the TTL is short.
func TestADistantClientKeepsItsLock(t *testing.T) {
	bubble.Run(t, func(t *testing.T, w *bubble.World) {
		site := w.SecureSite("a", 3, func(cfg *server.Config) { cfg.SupportDuration = time.Second })
		w.Separate(300*time.Millisecond, site, site, w.Clients)
		c := &cluster{t: t, ctx: t.Context(), doing: "a distant lock"}
		db, err := client.Open(c.ctx, []string{site.IPs()[2] + bubble.NativePort},
			append(site.Credentials(), w.Clients.Dialer())...)
		c.must(err)
		defer func() { c.must(db.Close()) }()
		s, err := db.NewSession(c.ctx, 2*time.Second)
		c.must(err)
		m := recipes.NewMutex(db, []byte("lock"))
		m.CleanUpWithSession()
		held := c.lock(m, s)
		time.Sleep(5 * time.Second)
		c.must(db.Txn(c.ctx, held.Check))
		c.must(held.EndSession(c.ctx))
		c.equal("the keys", len(c.keysOf(db.ScanPrefix(c.ctx, []byte("lock"), ops.WithLockKeys()))), 0)
	})
}

func (c *cluster) lock(m *recipes.Mutex, s *client.Session) *recipes.Held {
	held, err := m.Lock(c.ctx, s)
	c.must(err)
	return held
}

func (c *cluster) campaign(name []byte, s *client.Session) *recipes.Leadership {
	leadership, err := recipes.NewElection(c.db, name).Campaign(c.ctx, s, nil)
	c.must(err)
	return leadership
}

// leadSessions gives a node the system range, which has the sessions.
func (c *cluster) leadSessions(node uint64) {
	c.nearby(func() {
		wait.NoError(c.t, "the leader of the sessions", func() error {
			_, err := ops.Call(c.ctx, c.site.Client(), adminpb.AdminClient.TransferLeader,
				&adminpb.TransferLeaderRequest{RangeId: 1, ToNode: node})
			return err
		})
	})
}

// apiLock returns the calls with which the Python and TypeScript clients take and release a free
// lock. Their own tests check that they send no others.
func (c *cluster) apiLock() func() {
	call := func() {
		ticket := []byte(c.prefix() + "line")
		session := c.apiSession()
		read, err := c.api.Read(c.ctx, &apipb.ReadRequest{Keys: [][]byte{ticket}})
		c.must(err)
		_, err = c.api.Commit(c.ctx, &apipb.CommitRequest{
			RequestId: string(ticket), SingleUseId: true, Issued: read.Snapshot,
			Snapshot: read.Snapshot, ReadKeys: [][]byte{ticket},
			Writes: []*apipb.Write{
				{Key: fmt.Appendf(nil, "%s/0", ticket), Operation: &apipb.Write_Delete{Delete: true}},
				attachedPut(ticket, session), attachedPut(fmt.Appendf(nil, "%s/1", ticket), session),
			},
		})
		c.must(err)
		time.Sleep(holdTime)
		c.endAPISession(session)
	}
	call() // fills the node's range cache
	return call
}

// lockCommand returns a run of flotilla lock that is interrupted after holdTime. A command
// would need a process, which the fake clock cannot wait for.
func (c *cluster) lockCommand() func() {
	name := c.prefix()
	return func() {
		ctx, interrupt := context.WithCancel(c.ctx)
		defer interrupt()
		c.must(c.holdLock(ctx, name, func() { time.AfterFunc(holdTime, interrupt) }))
	}
}

// holdLock runs flotilla lock until ctx ends, and calls held once it holds the lock.
func (c *cluster) holdLock(ctx context.Context, name string, held func()) error {
	endpoints := strings.Join(c.site.IPs(), bubble.NativePort+",") + bubble.NativePort
	var stderr strings.Builder
	code := clitest.Command{
		Args: []string{"--endpoints", endpoints, "lock", name}, Dial: c.w.Clients.Dial,
		Stdin: strings.NewReader(""), Stdout: onWrite(held), Stderr: &stderr,
	}.Run(ctx)
	if code != 0 {
		return fmt.Errorf("flotilla lock exited with %d: %s", code, &stderr)
	}
	return nil
}

type onWrite func()

func (f onWrite) Write(p []byte) (int, error) {
	f()
	return len(p), nil
}

// together makes n concurrent calls.
func (c *cluster) together(n int, call func(i int) error) {
	errs := make([]error, n)
	var calls sync.WaitGroup
	for i := range n {
		calls.Go(func() { errs[i] = call(i) })
	}
	calls.Wait()
	for _, err := range errs {
		c.must(err)
	}
}
