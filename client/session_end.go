package client

import (
	"cmp"
	"context"
	"iter"
	"slices"
	"sync"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// EndSession ends any session in the cluster, as its owner would with [Session.End], for example to
// release a stuck process's locks. It reports whether the session existed.
func (c *Client) EndSession(ctx context.Context, id SessionID) (found bool, err error) {
	return c.txns.EndSession(ctx, id)
}

// SettleSession calls [Client.CleanUpSessions] for one session.
//
// Deprecated: Nodes clean up expired sessions automatically. To end a session, use EndSession.
func (c *Client) SettleSession(ctx context.Context, id SessionID) error {
	return c.CleanUpSessions(ctx, []SessionID{id})
}

// CleanUpSessions deletes the keys of expired sessions, in as few transactions as possible, and
// skips live ones. Nodes call it automatically, so applications do not need to.
func (c *Client) CleanUpSessions(ctx context.Context, ids []SessionID) error {
	_, err := c.txns.endSessions(ctx, ids, true)
	return err
}

const (
	// maxEndBytes limits the total size of the keys that one transaction deletes.
	maxEndBytes = 4 << 20
	// maxEndRows limits the session rows that one transaction deletes. Every row except the
	// session's own refers to an attached key, which is deleted too.
	maxEndRows = MaxSessionKeys + 1
	// sessionScans is how many sessions are read concurrently.
	sessionScans = 32
)

// endSessions deletes each session and its keys in one transaction, possibly shared with other
// sessions. Only an oversized session needs several: one with very long keys, or one that exceeded
// the key limit because its client lost responses.
func (c *txnRunner) endSessions(
	ctx context.Context, ids []SessionID, expiredOnly bool,
) (found bool, err error) {
	for len(ids) > 0 && err == nil {
		var ended int
		err = c.Txn(ctx, func(tx *Tx) error {
			rows, n, err := tx.rowsToEnd(ids[:min(len(ids), maxEndRows)], expiredOnly)
			if err != nil {
				return err
			}
			found, ended = found || len(rows) > 0, n
			return tx.deleteSessionRows(rows)
		})
		ids = ids[ended:]
	}
	return found, err
}

// rowsToEnd returns the rows of as many sessions as one transaction can delete; n is the number of
// those sessions. If the first session alone is too large, it returns some of its rows and n is 0.
func (tx *Tx) rowsToEnd(ids []SessionID, expiredOnly bool) (rows []kv.KeyValue, n int, err error) {
	size := 0
	for group := range slices.Chunk(ids, sessionScans) {
		sessions, errs := make([][]kv.KeyValue, len(group)), make([]error, len(group))
		var scans sync.WaitGroup
		for i, id := range group {
			scans.Go(func() { sessions[i], errs[i] = tx.sessionRows(id) })
		}
		scans.Wait()
		if err := cmp.Or(errs...); err != nil {
			return nil, 0, err
		}
		for _, session := range sessions {
			if expiredOnly && len(session) > 0 && !isAttachment(session[0]) {
				session = nil
			}
			whole := len(rows)
			for _, row := range session {
				if len(rows) == maxEndRows || size > maxEndBytes {
					if n > 0 {
						rows = rows[:whole]
					}
					return rows, n, nil
				}
				rows, size = append(rows, row), size+len(row.Key)
			}
			n++
		}
	}
	return rows, n, nil
}

func isAttachment(row kv.KeyValue) bool {
	_, attached, _ := kv.CutSessionKey(row.Key)
	return len(attached) > 0
}

// isRedacted reports whether a row attaches a key that the user may not read. Nodes replace such a
// key with the empty one.
func isRedacted(row kv.KeyValue) bool {
	_, attached, _ := kv.CutSessionKey(row.Key)
	return len(attached) == 1
}

// deleteSessionRows deletes session rows, and any attached keys that have not been overwritten,
// that is, keys that still have the same version as their attachment row.
func (tx *Tx) deleteSessionRows(rows []kv.KeyValue) error {
	if slices.ContainsFunc(rows, isRedacted) {
		return &Error{Verb: "end session", Kind: ErrDenied, Detail: "it has keys that you may not read: let it expire, or end it as a user who may read and write all its keys"}
	}
	keys := make([][]byte, 0, len(rows))
	attached := make([]Version, 0, len(rows))
	for _, row := range rows {
		if _, k, _ := kv.CutSessionKey(row.Key); len(k) > 0 {
			keys, attached = append(keys, k[1:]), append(attached, Version(row.Version))
		}
		tx.set(kv.Op{Key: row.Key, Delete: true}, nil)
	}
	return tx.deleteUnchanged(keys, attached)
}

// deleteUnchanged deletes the keys that still have the given versions. The other keys are not added
// to the read set, so writes to them cause no conflicts.
func (tx *Tx) deleteUnchanged(keys [][]byte, versions []Version) error {
	ops := make([]Op, len(keys))
	for i, key := range keys {
		ops[i] = versionOp(key)
	}
	at := tx.currentSnapshot()
	for i, r := range batch(tx.ctx, tx.c.env, ops, at) {
		switch {
		case r.Err != nil && !isNotFound(r.Err):
			return r.Err
		case r.Version != versions[i]:
			continue
		}
		tx.unhold(keys[i])
		tx.set(kv.Op{
			Key: kv.UserKey(nil, keys[i]), Delete: true,
			Expect: kv.ExpectUnchanged, ExpectedVersion: at,
		}, nil)
	}
	return nil
}

// sessionRows reads all rows of a session.
func (tx *Tx) sessionRows(id SessionID) ([]kv.KeyValue, error) {
	rows, err := tx.scanSession(id)
	if err == nil {
		tx.noteSpan(sessionSpan(id))
	}
	return rows, err
}

func sessionSpan(id SessionID) kv.Check {
	return kv.Check{Key: kv.SessionKey(uint64(id)), End: kv.SessionEnd(uint64(id))}
}

// scanSession is sessionRows without an entry in the read set.
func (tx *Tx) scanSession(id SessionID) (rows []kv.KeyValue, err error) {
	if id > kv.MaxSessionID {
		return nil, nil
	}
	all := sessionSpan(id)
	at, release := tx.acquireSnapshot()
	defer func() { release() }()
	next := all.Key
	for more := true; more; {
		r, cause := tx.c.env.Do(tx.ctx, &kv.Request{
			Verb: kv.VerbScan, Key: next, End: all.End, Timestamp: at,
		})
		if r.Code != kv.CodeOK {
			return nil, failure(sessionVerb, nil, &r, cause)
		}
		if at == 0 {
			at = r.Timestamp
			tx.fix(at)
		}
		rows = append(rows, r.Rows...)
		next, more = r.ResumeKey, r.More
	}
	return rows, nil
}

// SessionInfo describes a session; see [Client.Sessions].
type SessionInfo struct {
	ID    SessionID
	Name  string
	TTL   time.Duration
	Began time.Time
	Keys  int // number of attached keys
}

// Sessions iterates over a snapshot of all sessions in the cluster.
func (c *Client) Sessions(ctx context.Context) iter.Seq2[SessionInfo, error] {
	return func(yield func(SessionInfo, error) bool) {
		r := kv.Request{
			Verb: kv.VerbScan, Key: []byte{kv.SessionPrefix}, End: kv.SessionsEnd(),
		}
		var info SessionInfo
		for more := true; more; {
			page, cause := c.do(ctx, &r)
			if page.Code != kv.CodeOK {
				yield(SessionInfo{}, failure("list sessions", nil, &page, cause))
				return
			}
			for _, row := range page.Rows {
				id, attached, _ := kv.CutSessionKey(row.Key)
				switch {
				case len(attached) == 0:
					if info.ID != 0 && !yield(info, nil) {
						return
					}
					info = sessionInfo(id, row)
				case SessionID(id) == info.ID:
					info.Keys++
				}
			}
			r.Key, r.Timestamp, more = page.ResumeKey, page.Timestamp, page.More
		}
		if info.ID != 0 {
			yield(info, nil)
		}
	}
}

func sessionInfo(id uint64, row kv.KeyValue) SessionInfo {
	var s metapb.Session
	_ = proto.Unmarshal(row.Value, &s) // a corrupt row leaves the fields empty
	return SessionInfo{
		ID: SessionID(id), Name: s.GetName(), Began: Version(row.Version).Time(),
		TTL: time.Duration(s.GetTtlMillis()) * time.Millisecond,
	}
}
