package restore

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"slices"
	"time"

	"golang.org/x/sync/errgroup"
	"google.golang.org/protobuf/proto"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/client/core"
	"github.com/flotilla-kv/flotilla/internal/ctxtime"
	"github.com/flotilla-kv/flotilla/internal/rows"
	"github.com/flotilla-kv/flotilla/ops"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

const (
	// sessionsInFlight is how many sessions are written or ended concurrently.
	sessionsInFlight = 16
	// sessionTxnBytes is the size at which a session's keys continue in another transaction.
	sessionTxnBytes = 1 << 20
	// sessionSortMemory limits the memory for sorting keys by their sessions.
	sessionSortMemory = 16 << 20
)

// endSessions ends all sessions of the cluster, and deletes their keys.
func (r *run) endSessions(parent context.Context) error {
	group, ctx := errgroup.WithContext(parent)
	group.SetLimit(sessionsInFlight)
	for s, err := range r.cluster.Client.Sessions(ctx) {
		if err != nil {
			return cmp.Or(group.Wait(), err)
		}
		r.result.SessionsEnded++
		if r.o.DryRun {
			continue
		}
		group.Go(func() error {
			ctx, cancel := r.cluster.Limit(ctx)
			defer cancel()
			_, err := r.cluster.Client.EndSession(ctx, s.ID)
			return err
		})
	}
	return group.Wait()
}

// session is a session that is being written.
type session struct {
	saved, id uint64 // its ID in the backup, and in the cluster
	ttl       time.Duration
	ops       []kv.Op // not committed yet
	bytes     int
}

// writeSessions writes each session with its keys. It skips the keys of a session that had expired
// and was waiting for their deletion.
func (r *run) writeSessions(parent context.Context) error {
	sorted, err := r.contents.bySession.Sort(parent)
	if err != nil {
		return err
	}
	defer func() { _ = sorted.Close() }() // only a temporary file is released
	group, ctx := errgroup.WithContext(parent)
	group.SetLimit(sessionsInFlight)
	var s *session
	for {
		row, err := sorted.Next()
		if err = cmp.Or(err, ctx.Err()); err != nil && !errors.Is(err, io.EOF) {
			return cmp.Or(group.Wait(), err)
		}
		id, key, _ := kv.CutSessionKey(row.Key)
		if done := s; done != nil && (err != nil || id != done.saved) {
			group.Go(func() error { return r.finishSession(ctx, done) })
			s = nil
		}
		switch {
		case err != nil:
			return group.Wait()
		case len(key) == 0:
			s = r.beginSession(id, row)
			r.result.Sessions++
		case s != nil:
			if err := r.attach(ctx, s, key, row); err != nil {
				return cmp.Or(group.Wait(), err)
			}
			r.result.SessionKeys++
		}
	}
}

// beginSession prepares a session's row.
//
// The session gets a new ID, because its owner may still be running, and may reach this cluster by
// the same name. It has acquired and released locks since. With the old ID, it would keep alive
// locks that it does not know it holds, for ever, and would not notice that it has lost others.
// Only a standby keeps the ID, which the log continues to use.
func (r *run) beginSession(id uint64, row rows.Row) *session {
	s := &session{saved: id, id: id, ttl: kv.MaxSessionTTL}
	switch {
	case r.marker == nil || id == 0:
		s.id = rand.Uint64() | 1
	case r.standby == nil:
		s.id ^= uint64(r.marker.At) // a resumed restore overwrites the sessions that it wrote
	}
	var saved metapb.Session
	if proto.Unmarshal(row.Value, &saved) == nil {
		// Nodes give any other session the maximum.
		ms := saved.GetTtlMillis()
		if ms >= uint64(kv.MinSessionTTL.Milliseconds()) && ms <= uint64(s.ttl.Milliseconds()) {
			s.ttl = time.Duration(ms) * time.Millisecond
		}
	}
	s.ops = []kv.Op{{Key: kv.SessionKey(s.id), Value: append([]byte{}, row.Value...)}}
	return s
}

// attach adds a key and its attachment to the same transaction, which gives them the same version.
// If a large session expires between two transactions, its leader still finds the later
// attachments, and has their keys deleted.
func (r *run) attach(ctx context.Context, s *session, key []byte, row rows.Row) error {
	if s.bytes >= sessionTxnBytes || len(s.ops)+2 >= client.MaxTxnKeys {
		if err := r.commitSession(ctx, s); err != nil {
			return err
		}
	}
	value, marks := append([]byte{}, row.Value...), row.Marks|rows.MarkSession
	s.ops = append(s.ops, kv.Op{Key: bytes.Clone(key), Value: value, Marks: marks},
		kv.Op{Key: kv.AttachedKey(s.id, key), Value: []byte{}})
	s.bytes += 2*len(key) + len(value)
	return nil
}

// finishSession commits the rest of a session. A keep-alive then starts its whole TTL; the leader
// would otherwise notice the session only at its next scan.
func (r *run) finishSession(ctx context.Context, s *session) error {
	if err := r.commitSession(ctx, s); err != nil || r.o.DryRun {
		return err
	}
	_, err := r.cluster.do(ctx, &kv.Request{
		Verb: kv.VerbKeepAlive, Key: kv.SessionKey(s.id), Limit: kv.TTLLimit(s.ttl),
	})
	return err
}

func (r *run) commitSession(ctx context.Context, s *session) error {
	writes := s.ops
	if s.ops, s.bytes = nil, 0; r.o.DryRun {
		return nil
	}
	slices.SortFunc(writes, func(a, b kv.Op) int { return bytes.Compare(a.Key, b.Key) })
	ctx, cancel := r.cluster.Limit(ctx)
	defer cancel()
	for {
		response, cause := r.cluster.Raw().Commit(ctx, &core.Commit{Writes: slices.Clone(writes)})
		switch response.Code {
		case kv.CodeOK:
			return nil
		case kv.CodeLocked, kv.CodeConflict: // nothing was written
			if cause = ctxtime.Sleep(ctx, retryDelay); cause == nil {
				continue
			}
			response.Code = kv.CodeUnavailable
		}
		verb := fmt.Sprintf("restore session %v", client.SessionID(s.saved))
		return ops.ResponseError(verb, response, cause)
	}
}
