// Package clockstep moves the cluster time forward without shortening any TTL. The argument is in
// server/clocksync/correction.go. It also reports the skew, for tools that convert expiries.
package clockstep

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
)

const (
	// renewEvery is a fraction of the time after which nodes end a pause.
	renewEvery = 3 * time.Second
	// writers is how many keys are rewritten concurrently.
	writers = 64
)

type step struct {
	c       *client.Client
	id      uint64
	by      time.Duration
	timeout time.Duration
}

// Run moves every expiry and then the cluster time forward by d, and returns the number of keys
// with an expiry. timeout limits each request. After an error, that many keys may expire d late.
func Run(ctx context.Context, c *client.Client, d, timeout time.Duration) (keys int, err error) {
	s := step{c, rand.Uint64(), d, timeout} //lint:allow random tells concurrent commands apart
	if keys, err = s.prepare(ctx); err != nil {
		// The pause also ends by itself.
		_, _ = s.phase(context.WithoutCancel(ctx), adminpb.SyncPhase_SYNC_PHASE_CANCEL)
		return keys, err
	}
	// Never cancel from here on: one node may have stepped, and the others must wait until they do.
	_, err = s.phase(ctx, adminpb.SyncPhase_SYNC_PHASE_STEP)
	return keys, err
}

func (s step) phase(ctx context.Context, p adminpb.SyncPhase) (now client.Version, err error) {
	ctx, cancel := context.WithTimeout(ctx, s.timeout)
	defer cancel()
	err = s.c.Admin(ctx, func(ctx context.Context, a adminpb.AdminClient) error {
		reply, err := a.(adminpb.ClockClient).SyncClock(ctx,
			&adminpb.SyncClockRequest{Id: s.id, Phase: p, StepMillis: s.by.Milliseconds()})
		now = client.Version(reply.GetNow())
		return err
	})
	return now, err
}

// prepare pauses writes with a TTL, and moves the expiries.
func (s step) prepare(ctx context.Context) (keys int, err error) {
	paused, err := s.phase(ctx, adminpb.SyncPhase_SYNC_PHASE_PAUSE)
	if err != nil {
		return 0, err
	}
	g, ctx := errgroup.WithContext(ctx)
	done := make(chan struct{})
	g.Go(func() (err error) {
		defer close(done)
		keys, err = s.extendAll(ctx, paused)
		return err
	})
	g.Go(func() error {
		for {
			select {
			case <-done:
				return nil
			case <-time.After(renewEvery): //lint:allow clock paces a command
			}
			if _, err := s.phase(ctx, adminpb.SyncPhase_SYNC_PHASE_RENEW); err != nil {
				return err
			}
		}
	})
	err = g.Wait()
	return keys, err
}

func (s step) extendAll(ctx context.Context, paused client.Version) (keys int, err error) {
	// A transaction that took its locks before the pause may commit after it. The first scan waits
	// for all such locks and for writes in flight, so that the second sees their keys.
	keysOnly, limit := client.KeysOnly(), client.WithPageTimeout(s.timeout)
	for _, err := range s.c.Scan(ctx, nil, nil, keysOnly, limit, client.AtVersion(paused)) {
		if err != nil {
			return 0, err
		}
	}
	g, ctx := errgroup.WithContext(ctx)
	g.SetLimit(writers)
	for row, err := range s.c.Scan(ctx, nil, nil, keysOnly, limit) {
		if err != nil {
			return keys, cmp.Or(g.Wait(), err)
		}
		if !row.Expires.IsZero() {
			keys++
			key := bytes.Clone(row.Key)
			g.Go(func() error { return s.extend(ctx, key, row.Expires) })
		}
	}
	return keys, g.Wait()
}

// extend moves a key's expiry, unless the key has been deleted or given another one.
func (s step) extend(ctx context.Context, key []byte, expires time.Time) error {
	ctx, cancel := context.WithTimeout(ctx, s.timeout)
	defer cancel()
	later := time.UnixMilli(Shift(expires.UnixMilli(), s.by.Milliseconds()))
	err := s.c.Txn(ctx, func(tx *client.Tx) error {
		r, err := tx.Get(key)
		if err != nil || !r.Expires.Equal(expires) {
			return err
		}
		tx.PutWith(key, r.Value, client.ExpiresAt(later))
		return nil
	})
	if err != nil && !errors.Is(err, client.ErrNotFound) {
		return fmt.Errorf("move an expiry: %w", err)
	}
	return nil
}
