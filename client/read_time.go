package client

import (
	"context"
	"errors"
	"fmt"
	"math"
	"time"

	"github.com/flotilla-kv/flotilla/client/plumbing"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// AtVersion reads the snapshot at version v instead of the current data. The call fails with
// [ErrTooOld] if that snapshot has been garbage collected, and with [ErrInvalid] if v is 0 or in
// the future.
func AtVersion(v Version) ReadOption { return readTime{version: v, versioned: true} }

// AtTime reads the snapshot at time t, according to the cluster's clocks. It includes all writes up
// to the end of that millisecond, and repeating the read returns the same data.
//
// The call fails with [ErrTooOld] if the snapshot has been garbage collected (see the nodes'
// --gc-window), and with [ErrInvalid] if t is in the future. If t is at most a second ahead of the
// cluster's clocks, as time.Now() may be, the read waits until they reach it.
//
// It also fails with [ErrInvalid] if the cluster time differed from the nodes' system clocks at t.
// [AtVersion] always works.
func AtTime(t time.Time) ReadOption { return readTime{time: t, timed: true} }

// Stale performs a follower read: the nearest replica serves the snapshot from d ago, according to
// the cluster's clocks. Later writes are not visible, even this client's own. d is capped at 30
// seconds, and a d of zero or less reads current data.
//
// This saves a round trip to a distant leader. It also works while a range has no leader, provided
// that the replica knows it has all writes up to that time. That is usually the case if the range
// has served stale reads before, or has been written since then and d is at least 10 seconds. A
// scan still sees a single snapshot.
func Stale(d time.Duration) ReadOption { return readTime{stale: d} }

// readTime selects a read's snapshot; the zero value means the present. The last option given wins.
type readTime struct {
	version   Version
	versioned bool // true if the caller has given the version, even if it is 0
	time      time.Time
	timed     bool // true if the time field is set
	stale     time.Duration
}

func (m readTime) applyGet(g *readTime) { *g = m }
func (m readTime) applyScan(s *scan)    { s.readTime = m }

const (
	// maxStaleness caps the age of a stale read. Replicas lag far less, so an older snapshot would
	// not help, and it might have been garbage collected.
	maxStaleness = 30 * time.Second
	// followerReadAge is how old a snapshot must be for any replica to be likely to serve it.
	followerReadAge = time.Second
	// maxWait is the longest that an AtTime read waits for the cluster's clocks to reach the
	// requested time.
	maxWait = time.Second
	// maxLead is how far in the future a requested version may be. It exceeds the offset between
	// any two nodes' clocks, because the version may come, through another client, from the node
	// whose clock is furthest ahead.
	maxLead = 10 * time.Second
	// presentError is how far the client's estimate of the cluster time may normally lag.
	presentError = 250 * time.Millisecond
)

// readTimestamp returns the timestamp and flags for a read. A timestamp of 0 means the present.
func (c *Client) readTimestamp(
	ctx context.Context, m readTime,
) (at hlc.Timestamp, flags uint8, err error) {
	if m == (readTime{}) {
		return 0, 0, nil
	}
	now := c.present()
	switch {
	case m.versioned && m.version == 0:
		err = errors.New("the version is 0, like that of a missing key: to read current data, omit AtVersion")
	case m.timed:
		clock := c.clusterClock(ctx)
		if at, err = timestampOf(m.time); err == nil {
			err = hlc.TimeOfDayOf(clock).Check(at)
		}
		if now = c.present(); err == nil {
			err = c.awaitClocks(ctx, at, now, maxWait)
		}
	case m.stale > 0 && now != 0:
		age := min(m.stale, maxStaleness)
		now = c.presentWithin(ctx, now, age)
		return hlc.New(max(now.Wall()-age.Milliseconds(), 1), 0), kv.FlagAnyCopy, nil
	default:
		if at = hlc.Timestamp(m.version); at > now {
			now = c.presentWithin(ctx, now, 0)
		}
		err = c.awaitClocks(ctx, at, now, maxLead)
	}
	if at != 0 && now.Wall()-at.Wall() > followerReadAge.Milliseconds() {
		flags = kv.FlagAnyCopy
	}
	return at, flags, err
}

// present estimates the current cluster time. It returns 0 until a node has responded.
func (c *Client) present() hlc.Timestamp {
	now := c.now()
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.mu.core.Present(now)
}

// timestampOf returns the last timestamp in t's millisecond.
func timestampOf(t time.Time) (hlc.Timestamp, error) {
	ms := t.UnixMilli()
	if t.IsZero() || ms < 0 || ms >= 1<<(64-hlc.LogicalBits)-1 {
		return 0, fmt.Errorf("the year %d is out of range", t.Year())
	}
	return hlc.New(ms+1, 0) - 1, nil
}

// awaitClocks waits until the cluster's clocks reach a timestamp that is slightly in the future.
// Sending the read any earlier would force a node's clock to jump forward.
func (c *Client) awaitClocks(
	ctx context.Context, at, now hlc.Timestamp, limit time.Duration,
) error {
	if now != 0 && lead(at, now) > presentError {
		// The nodes that this client has heard from may be behind, or the time may have jumped.
		if _, _, _, cause := plumbing.CollectClocks(ctx, liveEnv{c}); cause != nil {
			return cause
		}
		now = c.present()
	}
	ahead := lead(at, now)
	if now == 0 || ahead <= 0 {
		return nil
	}
	if ahead > limit {
		return inFuture(ahead)
	}
	timer := time.NewTimer(ahead)
	defer timer.Stop()
	select {
	case <-timer.C:
		return nil
	case <-ctx.Done():
		return ctx.Err()
	case <-c.ctx.Done():
		return ErrClosed
	}
}

// awaitVersion returns once a version is at most presentError ahead of the cluster's clocks.
func (c *Client) awaitVersion(ctx context.Context, v hlc.Timestamp) error {
	if now := max(c.present(), 1); lead(v, now) > presentError {
		return c.awaitClocks(ctx, v, now, maxLead)
	}
	return nil
}

// lead returns how far a timestamp is ahead of now.
func lead(at, now hlc.Timestamp) time.Duration {
	const most = int64(math.MaxInt64 / time.Millisecond)
	return time.Duration(min(at.Wall()-now.Wall(), most)) * time.Millisecond
}

func inFuture(ahead time.Duration) error {
	return fmt.Errorf("the requested time is %v in the future, according to the cluster's clocks",
		ahead.Round(time.Millisecond))
}

// readTimeError converts an error from readTimestamp.
func readTimeError(verb string, key []byte, err error) error {
	if errors.Is(err, context.Canceled) || errors.Is(err, context.DeadlineExceeded) ||
		errors.Is(err, ErrClosed) || errors.Is(err, ErrClusterReplaced) {
		return &Error{
			Verb: verb, Key: key, Kind: ErrUnavailable, Detail: causeText(err), Cause: err,
		}
	}
	return &Error{Verb: verb, Key: key, Kind: ErrInvalid, Detail: err.Error()}
}

// getAt implements Get when options are given.
func (c *Client) getAt(ctx context.Context, key, k []byte, opts []GetOption) (Result, error) {
	var m readTime
	for _, o := range opts {
		o.applyGet(&m)
	}
	at, flags, err := c.readTimestamp(ctx, m)
	if err != nil {
		return Result{}, readTimeError("get", key, err)
	}
	r, cause := c.do(ctx, &kv.Request{Verb: kv.VerbGet, Key: k, Timestamp: at, Flags: flags}, nil)
	if r.Code == kv.CodeBelowThreshold && m.stale > 0 {
		// the snapshot was garbage collected; read current data, which also satisfies the staleness
		// bound
		r, cause = c.do(ctx, &kv.Request{Verb: kv.VerbGet, Key: k}, nil)
	}
	return getResult(key, &r, cause)
}
