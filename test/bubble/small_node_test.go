package bubble

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/backup/restore"
	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/ops"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/proto/metapb"
	"github.com/flotilla-kv/flotilla/server"
	"github.com/flotilla-kv/flotilla/test/wait"
)

// The limit that a node derives from its memory refuses only new values.
func TestASmallNodeKeepsValuesAboveItsLimit(t *testing.T) {
	Run(t, func(t *testing.T, w *World) {
		const limit = 1 << 10
		var shrunk atomic.Int64
		a := w.Site("a", 1, func(c *server.Config) {
			sizes := new(c.WithDefaults()).MemorySizes()
			c.Resized = func() server.MemorySizes {
				now := sizes
				now.MemoryValueBytes = int(shrunk.Load())
				return now
			}
		})
		b := w.Site("b", 1, func(c *server.Config) { c.MemoryValueBytes = limit })
		db, ctx, large := a.Client(), t.Context(), bytes.Repeat([]byte("v"), limit+1)
		wantStored := func(s *Site, keys ...string) {
			t.Helper()
			for _, key := range keys {
				got, err := s.Client().Get(ctx, []byte(key))
				if err != nil || !bytes.Equal(got.Value, large) {
					t.Errorf("%s has %d bytes in %s: %v", s.Name, len(got.Value), key, err)
				}
			}
		}
		awaitCopy := func() { // the log of an idle cluster hardly advances
			time.AfterFunc(time.Millisecond, func() { _, _ = db.Put(ctx, []byte("tick"), nil) })
			b.AwaitCopy(a)
		}
		session, err := db.NewSession(ctx, time.Hour)
		w.check(errors.Join(err, onlyError(db.Put(ctx, []byte("k/base"), large))))
		a.StartAgent()
		a.AwaitBackup()
		standby := b.StartStandby(a, restore.Options{})
		awaitCopy()
		w.check(onlyError(db.Put(ctx, []byte("k/log"), large)))
		w.check(onlyError(session.Put(ctx, []byte("k/attached"), large)))

		shrunk.Store(limit)
		time.Sleep(time.Second)
		key := []byte("new")
		for name, err := range map[string]error{
			"put":              onlyError(db.Put(ctx, key, large)),
			"compare-and-swap": onlyError(db.CompareAndSwap(ctx, []byte("k/log"), large, large)),
			"session":          onlyError(session.Put(ctx, key, large)),
			"atomic batch":     onlyError(db.Atomic(ctx, []client.Op{client.PutOp(key, large)})),
			"transaction":      db.Txn(ctx, func(tx *client.Tx) error { tx.Put(key, large); return nil }),
		} {
			if !errors.Is(err, client.ErrTooLarge) || !strings.Contains(err.Error(), "--max-value-size") {
				t.Errorf("%s: %v", name, err)
			}
		}
		awaitCopy()
		wantStored(a, "k/base", "k/log", "k/attached")

		// A restore writes large values, and a client can replace them.
		w.check(standby.Stop())
		w.check(a.Go("restore", a.Bucket(), func(ctx context.Context, tool Tool) error {
			o := restore.Options{Scope: restore.Scope{Prefix: "k/", As: "copy/"}}
			return onlyError(restore.Run(ctx, tool.Client, tool.Backup, o))
		}).Wait())
		wantStored(a, "copy/base", "copy/log")
		w.check(onlyError(db.CompareAndSwap(ctx, []byte("copy/log"), large, large[:limit])))
		a.Kill()
		w.check(onlyError(b.Promote(a, restore.PromoteOptions{})))
		wantStored(b, "k/base", "k/log", "k/attached")
	})
}

func TestTheSmallestMemberLimitsValuesWhicheverNodeLeads(t *testing.T) {
	Run(t, func(t *testing.T, w *World) {
		const small, flag = 1 << 10, 4 << 10
		var forMemory atomic.Int64 // of n4
		s := w.Site("a", 3, func(c *server.Config) {
			switch host, _, _ := strings.Cut(c.Listen, ":"); {
			case strings.HasSuffix(host, ".2"):
				c.MaxValueBytes = flag
			case strings.HasSuffix(host, ".4"):
				sizes := new(c.WithDefaults()).MemorySizes()
				c.Resized = func() server.MemorySizes {
					now := sizes
					now.MemoryValueBytes = int(forMemory.Load())
					return now
				}
			}
		})
		db, ctx, key := s.Client(), t.Context(), []byte("k")
		wantLimit := func(when string, limit int) {
			t.Helper()
			time.Sleep(3 * time.Second) // a report to the driver, and its replies to the others
			for leader := uint64(1); leader <= 2; leader++ {
				awaitLeader(t, db, key, leader)
				w.check(onlyError(db.Put(ctx, key, make([]byte, limit))))
				for _, size := range []int{limit + 1, flag + 1} {
					_, err := db.Put(ctx, key, make([]byte, size))
					if !errors.Is(err, client.ErrTooLarge) ||
						!strings.Contains(err.Error(), fmt.Sprintf("the limit is %d ", limit)) ||
						limit < flag && !strings.Contains(err.Error(), "n4") {
						t.Errorf("%s, n%d leads, %d bytes: %v", when, leader, size, err)
					}
				}
			}
		}
		wantLimit("n2 has a flag", flag)

		forMemory.Store(2 * small)
		n4 := s.AddNode()
		n4.Start()
		wantLimit("n4 has joined", 2*small)
		forMemory.Store(small)
		wantLimit("n4 has shrunk", small)

		s.Remove(n4)
		s.Kill()
		s.Start()
		wantLimit("n4 is down, and the others have restarted", small)
		w.check(onlyError(ops.Call(ctx, db, adminpb.AdminClient.SetStanding, &adminpb.SetStandingRequest{
			NodeId: 4, Standing: metapb.NodeStanding_NODE_STANDING_DECOMMISSIONED, Gone: true,
		})))
		wantLimit("n4 is decommissioned", flag)
	})
}

// awaitLeader makes a node the leader of a key's range.
func awaitLeader(t *testing.T, db *client.Client, key []byte, node uint64) {
	t.Helper()
	wait.For(t, "a leadership transfer", func() bool {
		found, _ := ops.Call(t.Context(), db, adminpb.AdminClient.Lookup,
			&adminpb.LookupRequest{Start: kv.UserKey(nil, key)})
		for _, r := range found.GetRanges() {
			if r.GetLeaderNode() == node {
				return true
			}
			_, _ = ops.Call(t.Context(), db, adminpb.AdminClient.TransferLeader,
				&adminpb.TransferLeaderRequest{RangeId: r.GetDescriptor_().GetRangeId(), ToNode: node})
		}
		return false
	})
}
