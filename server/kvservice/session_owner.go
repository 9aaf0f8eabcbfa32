package kvservice

import (
	"cmp"
	"fmt"

	"google.golang.org/protobuf/proto"

	"github.com/flotilla-kv/flotilla/internal/access"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// The ID of a session is in the keys of its locks, so anyone who may read those knows it. Only the
// session's owner and administrators may renew it, or write or reserve its rows.
//
// The owner is read from this node's store. It never changes, and a request has an effect only on
// the leader, which has applied the row before anyone could learn the ID. A range may begin between
// a session's row and its attachments, and a node with only those knows no owner. Writing them
// still needs the permission to write the attached key, and cannot prolong the session.

// checkSessionOwner returns the refusal of a request for another user's session. It also names the
// user who creates a session, whom a client must not choose.
func (c *stream) checkSessionOwner(r *kv.Request, perms *access.Set) (refusal *kv.Response) {
	if r.Verb == kv.VerbPut && !c.node && kv.IsSessionRow(r.Key) {
		r.Expected = nil
		r.SetUser(c.caller.Name())
	}
	if perms == nil || r.Verb.Reads() && r.Verb != kv.VerbKeepAlive || isCleanup(r.Verb) {
		return nil
	}
	var checked uint64
	check := func(key []byte) {
		if id, _, ok := kv.CutSessionKey(key); ok && id != checked {
			checked, refusal = id, cmp.Or(refusal, c.k.refuseSession(id, perms))
		}
	}
	check(r.Key)
	for i := range r.Ops {
		check(r.Ops[i].Key)
	}
	for i := 0; r.Verb == kv.VerbReserve && i < len(r.Checks); i++ {
		check(r.Checks[i].Key)
	}
	return refusal
}

// isCleanup reports whether a verb only continues or ends a transaction. Whoever meets the locks of
// an abandoned one may have to.
func isCleanup(v kv.Verb) bool {
	return v == kv.VerbDecide || v == kv.VerbResolve || v == kv.VerbQueryLock
}

func (k *Service) refuseSession(id uint64, perms *access.Set) *kv.Response {
	if k.cfg.SessionRow == nil || perms.Global()&access.Admin != 0 {
		return nil
	}
	row, err := k.cfg.SessionRow(id)
	if err != nil {
		return &kv.Response{
			Code: kv.CodeUnavailable, RetryAfterMillis: retryAfterPermissions,
			Message: "read the session's owner: " + err.Error(),
		}
	}
	return AuthorizeSession(id, row, perms)
}

// AuthorizeSession returns nil if a caller may use the session with this row, or else the refusal.
func AuthorizeSession(id uint64, row []byte, perms *access.Set) *kv.Response {
	if perms == nil || perms.Global()&access.Admin != 0 {
		return nil
	}
	var s metapb.Session
	if err := proto.Unmarshal(row, &s); err != nil {
		return &kv.Response{
			Code:    kv.CodeDenied,
			Message: fmt.Sprintf("the owner of session %016x cannot be read (%v): start a new session; an administrator can end this one", id, err),
		}
	}
	if s.Owner == "" || s.Owner == perms.Name() {
		return nil
	}
	return &kv.Response{
		Code:    kv.CodeDenied,
		Message: fmt.Sprintf("session %016x belongs to another user: only its owner or an administrator may renew it, end it or attach keys to it", id),
	}
}
