package browse

import (
	"context"
	"regexp"
	"strconv"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/internal/rows"
	"github.com/flotilla-kv/flotilla/ops"
	"github.com/flotilla-kv/flotilla/ops/sessions"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// maxSessionPages bounds a listing of sessions to 100,000 sessions and attachments.
const maxSessionPages = 10

// Session is a live session with its attachments.
type Session struct {
	ID            client.SessionID
	Name, Process string
	TTL           time.Duration
	Began         time.Time
	// Keys maps each key to the version that was attached. A later version is not attached.
	Keys map[string]uint64
}

// Sessions lists the sessions, which only administrators may do. It reports whether those are all.
// It calls progress for each row.
func (b *Browser) Sessions(ctx context.Context, progress func()) (
	all []*Session, complete bool, err error,
) {
	return scanSessions(ctx, b.c, []byte{kv.SessionPrefix}, kv.SessionsEnd(), progress)
}

// Session returns a session, or nil if it has ended. Any user who knows its ID may read it,
// without the keys that they may not read.
func (b *Browser) Session(ctx context.Context, id client.SessionID) (*Session, error) {
	all, _, err := scanSessions(ctx, b.c, kv.SessionKey(uint64(id)), kv.SessionEnd(uint64(id)),
		func() {})
	if len(all) == 0 {
		return nil, err
	}
	return all[0], nil
}

func scanSessions(ctx context.Context, c *client.Client, start, end []byte, progress func()) (
	all []*Session, complete bool, err error,
) {
	request := &kv.Request{Verb: kv.VerbScan, Key: start, End: end}
	add := func(row rows.Row) error {
		progress()
		id, key, attaches := sessions.CutAttachment(row.Key)
		if len(key) == 0 {
			var s metapb.Session
			_ = proto.Unmarshal(row.Value, &s) // a corrupt row leaves the fields empty
			all = append(all, &Session{
				ID: client.SessionID(id), Name: s.GetName(), Process: s.GetProcess(),
				TTL:   time.Duration(s.GetTtlMillis()) * time.Millisecond,
				Began: client.Version(row.Timestamp).Time(), Keys: map[string]uint64{},
			})
		} else if n := len(all); attaches && len(key) > 1 && n > 0 && uint64(all[n-1].ID) == id {
			all[n-1].Keys[string(key[1:])] = uint64(row.Timestamp)
		}
		return nil
	}
	complete, err = sessions.Scan(ctx, ops.Conn{Client: c}, request, maxSessionPages, add)
	if err != nil {
		return nil, false, err
	}
	return all, complete, nil
}

var waiterSuffix = regexp.MustCompile(`/line/(\d{19})/([0-9a-f]{16})-[A-Za-z0-9]{8}$`)

// CutWaiter parses the key of a holder or waiter in a lock or election of package recipes, which is
// NAME/line/TICKET/SESSION-ATTEMPT.
func CutWaiter(key []byte) (name string, ticket uint64, id client.SessionID, ok bool) {
	m := waiterSuffix.FindSubmatch(key)
	if m == nil {
		return "", 0, 0, false
	}
	ticket, _ = strconv.ParseUint(string(m[1]), 10, 64) // the pattern has checked both
	session, _ := strconv.ParseUint(string(m[2]), 16, 64)
	return string(key[:len(key)-len(m[0])]), ticket, client.SessionID(session), true
}

// SessionOf returns the session that an entry is attached to, or nil. Only the keys of locks and
// elections name their sessions. For other keys, the answer is known only to a caller who can list
// all sessions: nodes reveal their IDs to nobody else.
func (s *Store) SessionOf(ctx context.Context, e Entry) (session *Session, known bool, err error) {
	if n, ok := s.live.(*native); ok {
		return n.sessionOf(ctx, e)
	}
	return nil, true, nil
}

func (n *native) sessionOf(ctx context.Context, e Entry) (session *Session, known bool, err error) {
	if e.Absent || !e.Expires.IsZero() { // a key with an expiry has no session
		return nil, true, nil
	}
	if _, _, id, ok := CutWaiter(e.Key); ok {
		s, err := New(n.c).Session(ctx, id)
		if err != nil || s != nil && s.Keys[string(e.Key)] == e.Version {
			return s, err == nil, err
		}
	}
	if !n.admin {
		return nil, false, nil
	}
	all, complete, err := New(n.c).Sessions(ctx, func() {})
	for _, s := range all {
		if s.Keys[string(e.Key)] == e.Version {
			return s, true, nil
		}
	}
	return nil, complete, err
}
