package distance

import (
	"fmt"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/proto/apipb"
	"github.com/flotilla-kv/flotilla/test/bubble"
)

var _ = register("sessions",
	operation{
		name: "Go: NewSession", regions: 2, client: 1, manual: "Start a session",
		prepare: func(c *cluster, _ int) func() {
			c.session()
			return func() { c.session() }
		},
	},
	operation{
		name: "Go: Session.Put", regions: 5, client: 3,
		prepare: func(c *cluster, _ int) func() {
			s, key := c.session(), []byte(c.prefix())
			return func() {
				_, err := s.Put(c.ctx, key, nil)
				c.must(err)
			}
		},
	},
	operation{
		name: "Go: Session.End, N keys", n: 200, regions: 7, client: 5,
		manual: "End a session with 2,000 keys",
		prepare: func(c *cluster, n int) func() {
			s, prefix := c.session(), c.prefix()
			c.must(c.db.Txn(c.ctx, func(tx *client.Tx) (err error) {
				for i := 0; i < n && err == nil; i++ {
					err = tx.PutDuring(s, fmt.Appendf(nil, "%s%d", prefix, i), nil)
				}
				return err
			}))
			return func() { c.must(s.End(c.ctx)) }
		},
	},
	operation{
		name: "Go: Sessions, N sessions", n: 20, regions: 1, client: 1,
		prepare: func(c *cluster, n int) func() {
			c.apiSessions(n)
			return func() {
				listed := 0
				for _, err := range c.db.Sessions(c.ctx) {
					c.must(err)
					listed++
				}
				c.equal("whether all are listed", listed >= n, true)
			}
		},
	},
	operation{
		name: "API: CreateSession, N at once", n: 10, regions: 2, client: 1,
		prepare: func(c *cluster, n int) func() { return func() { c.apiSessions(n) } },
	},
	operation{
		name: "API: KeepAlive, N at once", n: 10, regions: 1, client: 1,
		prepare: func(c *cluster, n int) func() {
			ids := c.apiSessions(n)
			return func() {
				c.together(n, func(i int) error {
					_, err := c.api.KeepAlive(c.ctx, &apipb.SessionRequest{Session: ids[i]})
					return err
				})
			}
		},
	},
	operation{
		name: "API: Commit with N sessions", n: 3, regions: 6, client: 1,
		prepare: func(c *cluster, n int) func() {
			r := &apipb.CommitRequest{}
			for _, id := range c.apiSessions(n) {
				r.Writes = append(r.Writes, attachedPut([]byte(c.prefix()), id))
			}
			return func() {
				_, err := c.api.Commit(c.ctx, r)
				c.must(err)
			}
		},
	},
	operation{
		// This passes on the lock of a Python or TypeScript client, if another has waited for it.
		name: "API: EndSession with an overwritten key", regions: 7, client: 1,
		prepare: func(c *cluster, _ int) func() {
			session, prefix := c.apiSession(), c.prefix()
			kept, deleted := []byte(prefix+"a"), []byte(prefix+"b")
			_, err := c.api.Commit(c.ctx, &apipb.CommitRequest{
				Writes: []*apipb.Write{attachedPut(kept, session), attachedPut(deleted, session)},
			})
			c.must(err)
			_, err = c.db.Put(c.ctx, kept, nil)
			c.must(err)
			time.Sleep(holdTime)
			return func() { c.endAPISession(session) }
		},
	},
	operation{
		name: "API: EndSession, N keys", n: 200, regions: 7, client: 1,
		prepare: func(c *cluster, n int) func() {
			r, session, prefix := &apipb.CommitRequest{}, c.apiSession(), c.prefix()
			for i := range n {
				r.Writes = append(r.Writes, attachedPut(fmt.Appendf(nil, "%s%d", prefix, i), session))
			}
			_, err := c.api.Commit(c.ctx, r)
			c.must(err)
			return func() { c.endAPISession(session) }
		},
	},
)

// A leader would find an untracked session only after a minute.
func TestASessionWithoutKeepAlivesExpiresAfterItsTTL(t *testing.T) {
	bubble.Run(t, func(t *testing.T, w *bubble.World) {
		api := w.Clients.API(w.Site("a", 1).IPs()[0])
		for range 2 { // the leader's first scan may find the first
			s, err := api.CreateSession(t.Context(), &apipb.CreateSessionRequest{TtlMs: 1000})
			if err != nil {
				t.Fatal(err)
			}
			time.Sleep(3 * time.Second)
			ended, err := api.EndSession(t.Context(), &apipb.SessionRequest{Session: s.Session})
			if err != nil || ended.Found {
				t.Fatalf("the end of an expired session returned %v, %v", ended, err)
			}
		}
	})
}

func (c *cluster) session() *client.Session {
	s, err := c.db.NewSession(c.ctx, time.Hour)
	c.must(err)
	return s
}

func (c *cluster) apiSession() uint64 { return c.apiSessions(1)[0] }

func (c *cluster) apiSessions(n int) []uint64 {
	ids := make([]uint64, n)
	c.together(n, func(i int) error {
		s, err := c.api.CreateSession(c.ctx, &apipb.CreateSessionRequest{TtlMs: 3_600_000})
		ids[i] = s.GetSession()
		return err
	})
	return ids
}

func (c *cluster) endAPISession(id uint64) {
	ended, err := c.api.EndSession(c.ctx, &apipb.SessionRequest{Session: id})
	c.must(err)
	c.equal("whether the session was found", ended.Found, true)
}

func attachedPut(key []byte, session uint64) *apipb.Write {
	return &apipb.Write{
		Key: key, Operation: &apipb.Write_Put{}, Lifetime: &apipb.Write_Session{Session: session},
	}
}
