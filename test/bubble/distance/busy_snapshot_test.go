package distance

import (
	"context"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/client/core"
	"github.com/flotilla-kv/flotilla/client/plumbing"
	"github.com/flotilla-kv/flotilla/internal/friend"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/test/bubble"
)

// Transactions that conflict reserve their keys in order. A reader that reserves the same ranges all at
// once deadlocks with them, until its reservations expire.
func TestANearbyReaderDoesNotDeadlockWithTransactions(t *testing.T) {
	bubble.Run(t, func(t *testing.T, w *bubble.World) {
		c := newCluster(t, w, near)
		prefix, keys := c.wide(3)
		const trip = 2 * time.Millisecond
		nodes := c.site.Nodes
		w.Separate(trip, w.Clients, nodes[0], nodes[1], nodes[2])
		w.Separate(trip, nodes[0], nodes[1], nodes[2])
		w.Separate(trip, nodes[1], nodes[2])
		ctx, stop := context.WithCancel(c.ctx)
		var stalled atomic.Int32
		var writers sync.WaitGroup
		defer writers.Wait()
		defer stop()
		for i := range 2 * len(keys) {
			from, to := keys[i%len(keys)], keys[(i+1)%len(keys)]
			transfer := func(tx *client.Tx) error {
				_, err := tx.GetAll(from, to)
				tx.Put(from, one)
				tx.Put(to, one)
				return err
			}
			writers.Go(func() {
				for ctx.Err() == nil {
					began := time.Now()
					if err := c.db.Txn(c.ctx, transfer); err != nil {
						t.Error(err)
						return
					}
					if time.Since(began) > 250*time.Millisecond {
						stalled.Add(1)
					}
				}
			})
		}
		reader := w.Clients.Open(c.site.IPs()...)
		for range 20 {
			time.Sleep(25 * trip)
			c.must(reader.Txn(c.ctx, func(tx *client.Tx) error {
				for _, err := range tx.Scan([]byte(prefix), client.PrefixEnd([]byte(prefix))) {
					if err != nil {
						return err
					}
				}
				return nil
			}))
		}
		if n := stalled.Load(); n > 0 {
			t.Errorf("%d transfers took over 250 ms", n)
		}
	})
}

// busyEnv fails every validation of reads until a time, as if their keys were being written.
type busyEnv struct {
	plumbing.Env
	until    time.Time
	reserved int // ranges, with reservations that are not brief
}

func (e *busyEnv) Commit(ctx context.Context, commit *core.Commit) (kv.Response, error) {
	r, err := e.Env.Commit(ctx, commit)
	if time.Now().Before(e.until) {
		return kv.Response{Code: kv.CodeConflict}, nil
	}
	return r, err
}

func (e *busyEnv) Do(ctx context.Context, r *kv.Request) (kv.Response, error) {
	if r.Verb == kv.VerbReserve && r.Flags&kv.FlagBrief == 0 {
		e.reserved++
	}
	return e.Env.Do(ctx, r)
}

// Reserving distant ranges one at a time takes longer than further verifications, and blocks writers.
func TestAReaderOfDistantRangesKeepsVerifying(t *testing.T) {
	bubble.Run(t, func(t *testing.T, w *bubble.World) {
		c := newCluster(t, w, regions)
		prefix, keys := c.wide(100)
		env := &busyEnv{Env: friend.Of(c.db).Env(), until: time.Now().Add(kv.MaxTurn + 20*roundTrip)}
		runner := friend.Static[client.Client]().NewTxnRunner(env, ^kv.TicketClient+1)
		var rows int
		c.must(runner.Txn(c.ctx, func(tx *client.Tx) error {
			rows = 0
			for _, err := range tx.Scan([]byte(prefix), client.PrefixEnd([]byte(prefix))) {
				if rows++; err != nil {
					return err
				}
			}
			return nil
		}))
		c.equal("the number of rows", rows, len(keys))
		c.equal("the number of ranges that were reserved", env.reserved, 0)
	})
}

// stalledEnv never answers a verification, as if one of its ranges had no quorum.
type stalledEnv struct {
	plumbing.Env
	stalled int
}

func (e *stalledEnv) Commit(ctx context.Context, commit *core.Commit) (kv.Response, error) {
	if !commit.Verify {
		return e.Env.Commit(ctx, commit)
	}
	e.stalled++
	<-ctx.Done()
	return kv.Response{Code: kv.CodeUnavailable}, ctx.Err()
}

// A wait that grew with the ranges would use up the timeout of a scan that stops before that range.
func TestAReaderOfDistantRangesGivesUpOnAnUnavailableOne(t *testing.T) {
	bubble.Run(t, func(t *testing.T, w *bubble.World) {
		c := newCluster(t, w, regions)
		prefix, _ := c.wide(100)
		env := &stalledEnv{Env: friend.Of(c.db).Env()}
		runner := friend.Static[client.Client]().NewTxnRunner(env, ^kv.TicketClient+1)
		start, end := []byte(prefix), []byte(prefix+"0060")
		began := time.Now()
		c.must(runner.Txn(c.ctx, func(tx *client.Tx) error {
			for _, err := range tx.Scan(start, end) {
				return err
			}
			return nil
		}))
		c.equal("the number of verifications", env.stalled, 1)
		if took, limit := time.Since(began), kv.MaxTurn+15*roundTrip; took > limit {
			t.Errorf("the scan took %v, want at most %v", took, limit)
		}
	})
}
