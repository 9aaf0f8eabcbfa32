package client

import (
	"bytes"
	"cmp"
	"context"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/flotilla-kv/flotilla/client/core"
	"github.com/flotilla-kv/flotilla/client/plumbing"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// This file has the methods with which a node serves the public API (package server/api). A remote
// caller reads, commits and retries in separate calls, each of which may reach another node, so
// nothing here outlives a call.

// Do sends a request with internal keys, and converts a failure to an error.
func (c *txnRunner) Do(ctx context.Context, request *kv.Request) (kv.Response, error) {
	r, cause := c.env.Do(ctx, request)
	key, _ := kv.StripUserKey(request.Key)
	return r, failure(request.Verb.String(), key, &r, cause)
}

// ViewAt is View at a given snapshot. If that is 0, it is View.
func (c *txnRunner) ViewAt(ctx context.Context, at Version, f func(r Reader) error) error {
	if at == 0 {
		return c.View(ctx, f)
	}
	tx := c.newTx(ctx, &retryState{certify: true, snapshot: snapshot{at: hlcOf(at)}})
	defer tx.end(nil)
	return f(tx.NoConflict())
}

// CommitRemote commits what f buffers. If the caller has made no reads, f is retried as in Txn.
//
// Otherwise a conflict returns ErrConflict, and queue, which returns the state for the caller's
// next attempt. A failed condition of t.Record or t.Request also returns
// ErrConflict, without queue.
//
// The values that f puts must never be modified.
func (c *txnRunner) CommitRemote(
	ctx context.Context, t *plumbing.RemoteTxn, f func(tx *Tx) error,
) (_ Version, queue func() plumbing.Retry, _ error) {
	c.env.WithCore(func(k *core.Core, now time.Duration) { k.Stamp(now, t.Floor) })
	retry := &retryState{
		c: c, remote: len(t.Reads) > 0, ticket: t.Retry.Ticket, reserved: t.Retry.Reserved,
		conflicts: t.Retry.Conflicts, timeouts: t.Retry.Timeouts, request: t.Request,
		age: t.Retry.Age,
	}
	defer retry.release()
	for {
		if retry.remote {
			retry.snapshot = snapshot{at: t.Snapshot}
			if t.Snapshot == t.Retry.Snapshot {
				retry.snapshot.current = t.Retry.Current
			}
		}
		tx := c.newTx(ctx, retry)
		tx.borrows = true
		result := f(tx)
		tx.addRemote(t)
		again, err := tx.commit(result, retry)
		switch {
		case !again:
			return tx.Version(), nil, err
		case retry.recorded:
			return 0, nil, errConflicted()
		case retry.remote:
			// The attempt began with the caller's first read.
			retry.ran += time.Duration(t.Floor.Wall()-t.Snapshot.Wall()) * time.Millisecond
			return 0, func() plumbing.Retry { return retry.queue(ctx, t) }, errConflicted()
		}
		if err := retry.wait(ctx); err != nil {
			return 0, nil, retry.gaveUp(err)
		}
	}
}

// addRemote adds the caller's reads and the record. Their values are unknown, so the attempt's
// function must have returned.
func (tx *Tx) addRemote(t *plumbing.RemoteTxn) {
	tx.mu.Lock()
	defer tx.mu.Unlock()
	unknown := &txRead{}
	for _, c := range t.Reads {
		tx.readBytes += len(c.Key) + len(c.End)
		if len(c.End) == 0 {
			tx.reads[string(c.Key)] = unknown
		} else if bytes.Compare(c.Key, c.End) < 0 {
			tx.spans = append(tx.spans, c)
		}
	}
	tx.checkLimits()
	if t.Record.Key != nil {
		tx.writes.Set(string(t.Record.Key), t.Record)
	}
}

// queue prepares the caller's next attempt.
//
// A read-only transaction gets a current snapshot, as in Txn, unless it has ignored one. Any other
// waits for its turn, and takes over the reservations. That begins with the second conflict, so a
// caller that never retries leaves nothing reserved.
func (s *retryState) queue(ctx context.Context, t *plumbing.RemoteTxn) plumbing.Retry {
	next := plumbing.Retry{Conflicts: s.conflicts, Timeouts: s.timeouts, Age: s.age}
	ignored := t.Retry.Snapshot != 0 && t.Snapshot != t.Retry.Snapshot
	// If ctx ends in either wait, the caller retries without a snapshot or reservations.
	if len(s.writes) == 0 && len(s.reads) > 0 && !ignored {
		s.checked = t.Retry.Current
		if _ = s.findSnapshot(ctx, coarsen); s.snapshot.at != 0 {
			next.Snapshot, next.Current = s.snapshot.at, s.snapshot.current
			return next
		}
	}
	if t.Retry.Conflicts+t.Retry.Timeouts > 0 {
		_ = s.wait(ctx)
	}
	next.Ticket, next.Reserved = s.ticket, s.reserved
	return next
}

// CreateSession creates a session that only KeepAlive keeps alive.
func (c *txnRunner) CreateSession(
	ctx context.Context, ttl time.Duration, name, process string,
) (SessionID, error) {
	id, _, _, err := c.createSession(ctx, ttl, &metapb.Session{Name: name, Process: process})
	return id, err
}

// KeepAlive extends a session by its TTL, and returns that. If ttl is 0, it first reads it.
func (c *txnRunner) KeepAlive(
	ctx context.Context, id SessionID, ttl time.Duration,
) (time.Duration, error) {
	if ttl == 0 {
		r, cause := c.env.Do(ctx, &kv.Request{Verb: kv.VerbGet, Key: kv.SessionKey(uint64(id))})
		if r.Code == kv.CodeNotFound {
			return 0, errSessionGone()
		} else if r.Code != kv.CodeOK {
			return 0, failure(sessionVerb, nil, &r, cause)
		}
		var row metapb.Session
		_ = proto.Unmarshal(r.Value, &row) // a corrupt row leaves the TTL at 0
		ttl = cmp.Or(time.Duration(row.GetTtlMillis())*time.Millisecond, MinSessionTTL)
	}
	return ttl, c.keepAlive(ctx, id, ttl)
}

// The first rows of several sessions are read together. A larger session takes further requests.
const sessionsPerRead, firstSessionRows = 256, 64

// Sessions returns sessions of other processes, for tx.PutDuring and tx.Detach only. It reads the
// attached keys to count them. They do not enter the read set, so concurrent transactions can
// exceed MaxSessionKeys together, which endSessions tolerates.
func (c *txnRunner) Sessions(tx *Tx, ids []SessionID) (map[SessionID]*Session, error) {
	sessions := make(map[SessionID]*Session, len(ids))
	for len(ids) > 0 {
		group, pages := ids[:1], make([]kv.Response, 1)
		pages[0].More = true
		if at := tx.currentSnapshot(); at != 0 && len(ids) > 1 {
			group = ids[:min(len(ids), sessionsPerRead)]
			scans := make([]kv.Request, len(group))
			for i, id := range group {
				span := sessionSpan(id)
				scans[i] = kv.Request{
					Verb: kv.VerbScan, Key: span.Key, End: span.End, Timestamp: at,
					Limit: firstSessionRows,
				}
			}
			pages, _ = c.env.DoAll(tx.ctx, scans) // scanSession reports a failure
		}
		for i, id := range group {
			rows := pages[i].Rows
			if pages[i].Code != kv.CodeOK || pages[i].More {
				var err error
				if rows, err = tx.scanSession(id); err != nil {
					return nil, tx.readFailed(err)
				}
			}
			sessions[id] = tx.remoteSession(id, rows)
		}
		ids = ids[len(group):]
	}
	return sessions, nil
}

func (tx *Tx) remoteSession(id SessionID, rows []kv.KeyValue) *Session {
	s := &Session{id: id, until: time.Now().Add(MaxSessionTTL), keys: map[string]struct{}{}}
	for _, row := range rows {
		if isRedacted(row) {
			s.claimed++
		} else if _, k, _ := kv.CutSessionKey(row.Key); len(k) > 0 {
			s.keys[string(k[1:])] = struct{}{}
		} else {
			tx.noteSession(id, tx.currentSnapshot())
		}
	}
	return s
}
