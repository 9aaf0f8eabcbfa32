// Package clockstep moves the cluster time forward without shortening any TTL. The argument is in
// server/clocksync/correction.go. It also reports the skew, for tools that convert expiries.
package clockstep

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/ops"
	"github.com/flotilla-kv/flotilla/ops/record"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
)

const (
	// renewEvery is a fraction of the time after which nodes end a pause.
	renewEvery = 3 * time.Second
	// writers is how many keys are checked or rewritten concurrently.
	writers = 64
	// batchSize is how many keys are rewritten per checkpoint.
	batchSize = 256
	// sameStep is how much two measurements of one skew may differ.
	sameStep = 250 * time.Millisecond
)

var errSkewChanged = errors.New("the cluster time or the system clocks have just changed")

type step struct {
	c       *client.Client
	id      uint64
	owner   string
	by      time.Duration
	timeout time.Duration
	holder  *record.Holder // nil until the marker has been read
	marked  bool           // a marker exists
	earlier *progress

	passed bool           // the step is for time that has passed
	skewed client.Version // when the skew began
}

// move is the change of one key's expiry.
type move struct {
	key      []byte
	from, to time.Time
}

// Run moves every expiry and then the cluster time forward by d, and returns the number of keys
// with an expiry. timeout limits each request. It continues the work of interrupted runs, and makes
// a concurrent one fail.
func Run(ctx context.Context, c *client.Client, d, timeout time.Duration) (keys int, err error) {
	s := &step{c: c, by: d, timeout: timeout}
	return s.run(ctx, adminpb.SyncPhase_SYNC_PHASE_STEP)
}

// Advance is like Run if d has passed without the cluster noticing. It moves and counts only the
// expiries that were set afterwards.
func Advance(ctx context.Context, c *client.Client, d, timeout time.Duration) (int, error) {
	s := &step{c: c, by: d, timeout: timeout, passed: true}
	return s.run(ctx, adminpb.SyncPhase_SYNC_PHASE_ADVANCE)
}

func (s *step) run(ctx context.Context, last adminpb.SyncPhase) (keys int, err error) {
	if err := record.New(s.c).CheckWritable(ctx); err != nil {
		return 0, err
	}
	defer ops.ExceedQuotas(s.c)()
	s.id, s.owner = rand.Uint64(), record.NewOwner()
	if keys, err = s.prepare(ctx); err != nil {
		s.stop(context.WithoutCancel(ctx))
		return keys, err
	}
	// Never cancel from here on: one node may have stepped, and the others must wait until they do.
	_, err = s.phase(ctx, last)
	if err != nil || !s.marked {
		return keys, err
	}
	// The step has used up the progress of every run, whichever owns the marker.
	return keys, record.NewHolder(s.conn(), record.Header{Name: markerName}).Remove(ctx)
}

func (s *step) conn() ops.Conn { return ops.Conn{Client: s.c, Timeout: s.timeout} }

// stop gives up the marker's ownership. If there is a checkpoint, the pause is left to time out:
// every node's clock has then passed the checkpoint's version before the next write with a TTL.
func (s *step) stop(ctx context.Context) {
	ctx, cancel := context.WithTimeout(ctx, s.timeout)
	defer cancel()
	if _, err := record.New(s.c).Restore(ctx, markerName); errors.Is(err, client.ErrNotFound) {
		_, _ = s.phase(ctx, adminpb.SyncPhase_SYNC_PHASE_CANCEL)
	}
	if s.holder != nil {
		s.holder.Stop(ctx, func(last *record.Restore) { last.Owner = "" })
	}
}

func (s *step) phase(ctx context.Context, p adminpb.SyncPhase) (now client.Version, err error) {
	reply, err := ops.Call(ctx, s.conn(), adminpb.ClockClient.SyncClock,
		&adminpb.SyncClockRequest{Id: s.id, Phase: p, StepMillis: s.by.Milliseconds()})
	return client.Version(reply.GetNow()), err
}

// prepare pauses writes with a TTL, and moves the expiries.
func (s *step) prepare(ctx context.Context) (keys int, err error) {
	paused, err := s.phase(ctx, adminpb.SyncPhase_SYNC_PHASE_PAUSE)
	if err != nil {
		return 0, err
	}
	r, err := Show(ctx, s.c, s.timeout)
	if err != nil {
		return 0, err
	}
	// Another command may have stepped since the skew was measured. If the responding node has yet
	// to follow, the pause's version is far ahead of it.
	skew := time.Duration(r.GetSkewMillis()) * time.Millisecond
	lead := paused.Time().Sub(client.Version(r.GetNow()).Time())
	if (s.by+skew).Abs() > time.Second || lead > s.by/2 {
		return 0, errSkewChanged
	}
	s.skewed = client.Version(hlc.New(r.GetSinceMillis(), 0))
	if s.passed && s.skewed == 0 {
		return 0, errors.New("the node runs a release that cannot advance the cluster time: upgrade all nodes")
	}
	if err := s.load(ctx, paused, r.GetCorrectedMillis()); err != nil {
		return 0, err
	}
	err = record.RenewDuring(ctx, renewEvery, s.renew, func(ctx context.Context) (err error) {
		keys, err = s.extendAll(ctx, paused)
		return err
	})
	return keys, err
}

// renew extends the pause first, so that a replaced run leaves the marker to its successor.
func (s *step) renew(ctx context.Context) error {
	if _, err := s.phase(ctx, adminpb.SyncPhase_SYNC_PHASE_RENEW); err != nil {
		return err
	}
	return s.holder.Renew(ctx)
}

func (s *step) extendAll(ctx context.Context, paused client.Version) (keys int, err error) {
	// A transaction that took its locks before the pause may commit after it. The first scan waits
	// for all such locks and for writes in flight, so that the second sees their keys.
	keysOnly, limit := client.KeysOnly(), client.WithPageTimeout(s.timeout)
	for _, err := range s.c.Scan(ctx, nil, nil, keysOnly, limit, client.AtVersion(paused)) {
		if err != nil {
			return 0, err
		}
	}
	var rows []client.KeyValue
	var batch []move
	flush := func() error {
		moves, counted, err := s.plan(ctx, rows)
		rows, batch, keys = rows[:0], append(batch, moves...), keys+counted
		if err == nil && len(batch) >= batchSize {
			err = s.extendBatch(ctx, batch[:batchSize])
			batch = slices.Delete(batch, 0, batchSize)
		}
		return err
	}
	for row, err := range s.c.Scan(ctx, nil, nil, keysOnly, limit) {
		if err != nil {
			return keys, err
		}
		if row.Expires.IsZero() {
			continue
		}
		row.Key = bytes.Clone(row.Key)
		if rows = append(rows, row); len(rows) == batchSize {
			if err := flush(); err != nil {
				return keys, err
			}
		}
	}
	if err := flush(); err != nil {
		return keys, err
	}
	return keys, s.extendBatch(ctx, batch)
}

// plan returns the moves that rows need, in order, and the number of rows that have not aged. The
// rows are checked concurrently, because each may need a read of its history.
func (s *step) plan(ctx context.Context, rows []client.KeyValue) (_ []move, keys int, _ error) {
	aged, moved := make([]bool, len(rows)), make([]time.Duration, len(rows))
	g, ctx := errgroup.WithContext(ctx)
	g.SetLimit(writers)
	for i, row := range rows {
		g.Go(func() (err error) {
			if aged[i], err = s.aged(ctx, row); err == nil && !aged[i] {
				moved[i], err = s.moved(ctx, row)
			}
			return err
		})
	}
	if err := g.Wait(); err != nil {
		return nil, 0, err
	}
	var moves []move
	for i, row := range rows {
		if aged[i] {
			continue
		}
		keys++
		if moved[i] < s.by {
			to := time.UnixMilli(Shift(row.Expires.UnixMilli(), (s.by - moved[i]).Milliseconds()))
			moves = append(moves, move{row.Key, row.Expires, to})
		}
	}
	return moves, keys, nil
}

// aged reports whether the time of the step has passed since a row's expiry was set.
func (s *step) aged(ctx context.Context, row client.KeyValue) (bool, error) {
	switch {
	case !s.passed, row.Version > s.earlier.Since: // checkpoints claim that such rows were moved
		return false, nil
	case row.Version < s.skewed:
		return true, nil
	}
	then, err := s.expiryAt(ctx, row.Key, s.skewed) // an addition keeps the expiry
	return then.Equal(row.Expires), err
}

func (s *step) extendBatch(ctx context.Context, batch []move) error {
	if len(batch) == 0 {
		return nil
	}
	now, err := s.phase(ctx, adminpb.SyncPhase_SYNC_PHASE_RENEW)
	if err != nil {
		return err
	}
	if err := s.announce(ctx, batch, now); err != nil {
		return err
	}
	g, ctx := errgroup.WithContext(ctx)
	g.SetLimit(writers)
	for _, m := range batch {
		g.Go(func() error { return s.extend(ctx, m) })
	}
	return g.Wait()
}

// extend moves a key's expiry, unless a client has deleted the key or given it another one.
func (s *step) extend(ctx context.Context, m move) error {
	ctx, cancel := context.WithTimeout(ctx, s.timeout)
	defer cancel()
	err := s.c.Txn(ctx, func(tx *client.Tx) error {
		r, err := tx.Get(m.key)
		if err != nil {
			return err
		}
		// A replaced run with a smaller step may have written the key since the scan.
		short := func(c checkpoint) bool { return c.By < s.by && c.announces(m.key, r.Expires) }
		if r.Expires.Equal(m.from) || slices.ContainsFunc(s.earlier.Runs, short) {
			tx.PutWith(m.key, r.Value, client.ExpiresAt(m.to))
		}
		return nil
	})
	if err != nil && !errors.Is(err, client.ErrNotFound) {
		return fmt.Errorf("move an expiry: %w", err)
	}
	return nil
}
