package kvservice

import (
	"bytes"
	"fmt"
	"time"

	"github.com/flotilla-kv/flotilla/internal/access"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// authorize returns nil if a request may proceed, and an error response otherwise: the frame's
// clock stamp was rejected, the request touches internal keys, or the caller lacks permission.
func authorize(r *kv.Request, stamp error, perms *access.Set) *kv.Response {
	if stamp != nil {
		return &kv.Response{
			ID: r.ID, Code: kv.CodeUnavailable, RetryAfterMillis: retryAfterBound,
			Message: stamp.Error(),
		}
	}
	d := keyCheck{perms: perms}
	d.request(r)
	return d.response(r.ID)
}

// AuthorizeWatch is like authorize, for a watch on [start, end).
func AuthorizeWatch(id uint64, start, end []byte, perms *access.Set) *kv.Response {
	d := keyCheck{perms: perms}
	if kv.IsKeyspaceHead(start) && bytes.Equal(end, kv.KeyspaceEnd(start)) {
		d.keyspace(start)
		return d.response(id)
	}
	if len(start) == 0 || start[0] != kv.UserPrefix {
		d.invalid = "the span begins outside the user keys"
	}
	d.span(start, end, access.Read)
	return d.response(id)
}

// AuthorizeBackupWatch is AuthorizeWatch for a watch with kv.FlagBackup. Such a watch may cover any
// replicated keys, and is therefore only for administrators.
func AuthorizeBackupWatch(id uint64, start []byte, perms *access.Set) *kv.Response {
	d := keyCheck{perms: perms}
	if perms != nil && perms.Global()&access.Admin == 0 {
		d.deny(access.Admin, start)
	}
	return d.response(id)
}

// keyCheck validates every key of a request. It is the only check that keeps clients away from
// node-local records and the system range, and the only one that enforces key permissions, so every
// field that holds a key must pass through it.
type keyCheck struct {
	perms   *access.Set // nil means unrestricted
	invalid string      // why the request is invalid
	missing access.Permissions
	at      []byte // the key for which a permission is missing
}

func (d *keyCheck) response(id uint64) *kv.Response {
	switch {
	case d.invalid != "":
		return &kv.Response{ID: id, Code: kv.CodeInvalid, Message: d.invalid}
	case d.missing == 0:
		return nil
	case d.perms.Unknown():
		return &kv.Response{
			ID: id, Code: kv.CodeUnavailable, RetryAfterMillis: retryAfterPermissions,
			Message: "the node has just started and has not loaded the access list yet",
		}
	}
	return &kv.Response{ID: id, Code: kv.CodeDenied,
		Message: d.perms.DenialMessage(d.missing, d.at)}
}

// requiredPermissions returns the permissions that a verb needs on its keys; see ops for the keys
// in Ops. A write that reveals the existence or value of a key also needs read permission. known is
// false for an unlisted verb, which is denied.
func requiredPermissions(v kv.Verb) (perms access.Permissions, known bool) {
	switch v {
	case kv.VerbGet, kv.VerbScan, kv.VerbReadTimestamp, kv.VerbNodeTimestamp, kv.VerbRefresh,
		kv.VerbNodeRead, kv.VerbChooseSnapshot:
		return access.Read, true
	case kv.VerbReserve:
		return 0, true // checked separately in keyCheck.reserve
	case kv.VerbPut, kv.VerbResolve, kv.VerbQueryLock, kv.VerbKeepAlive, kv.VerbHeartbeat,
		kv.VerbAtomic, kv.VerbLock, kv.VerbDecide, kv.VerbCommit:
		return access.Write, true
	case kv.VerbDelete, kv.VerbCompareAndSwap, kv.VerbDeleteRange, kv.VerbAdd:
		return access.Read | access.Write, true
	}
	return 0, false
}

func (d *keyCheck) request(r *kv.Request) {
	if (r.Epoch != 0 || r.ExceedsQuota) && d.perms != nil && d.perms.Global()&access.Admin == 0 {
		d.deny(access.Admin, nil)
	}
	if r.Verb == kv.VerbCollectClocks {
		return // it uses no key, and every frame has a stamp anyway
	}
	_, row, _ := kv.CutKeyspaceKey(r.Key)
	if r.Verb == kv.VerbRun || r.Verb == kv.VerbAsk || r.Verb == kv.VerbKeepAlive && len(row) > 0 {
		d.keyspace(r.Key)
		return
	}
	if r.Verb == kv.VerbExport || r.Verb == kv.VerbIngest || r.Verb == kv.VerbAbortRequest ||
		r.Verb == kv.VerbMode {
		// Administrators may export any replicated key. Package ranges rejects spans that include
		// node-local records, and ingests of anything but user keys.
		if d.perms != nil && d.perms.Global()&access.Admin == 0 {
			d.deny(access.Admin, nil)
		}
		return
	}
	perms, known := requiredPermissions(r.Verb)
	keys := r.Verb.Keys()
	if d.perms != nil {
		if !known && r.Verb.Known() {
			d.deny(access.Admin, r.Key)
			return
		}
		d.strayKeys(r, keys)
	}
	if !r.Verb.Reads() {
		d.sessionRows(r)
	}
	switch keys {
	case kv.KeysOfOps:
		d.ops(r)
		if len(r.Key) == 0 {
			return
		}
	case kv.KeyAndChecks:
		d.checks(r.Checks, perms)
		if r.Verb == kv.VerbReserve {
			d.reserve(r)
		}
	case kv.Span:
		d.span(r.Key, r.End, perms)
		return
	case kv.SpanAndChecks:
		d.checks(r.Checks, perms)
		fallthrough
	case kv.KeyAndSpan:
		if len(r.End) > 0 {
			d.span(r.Key, r.End, perms)
			return
		}
	}
	d.key(r.Key, perms)
}

// keyspace allows keyspace requests only from administrators and nodes. A node has already
// authorized its etcd client.
func (d *keyCheck) keyspace(key []byte) {
	if _, _, ok := kv.CutKeyspaceKey(key); !ok {
		d.invalid = "the key is not in a keyspace"
	}
	if d.perms != nil && d.perms.Global()&access.Admin == 0 {
		d.deny(access.Admin, key)
	}
}

// strayKeys rejects keys in fields that the verb does not use. It applies to restricted callers.
func (d *keyCheck) strayKeys(r *kv.Request, keys kv.Keys) {
	ofOps, both := keys == kv.KeysOfOps, keys == kv.SpanAndChecks
	spans := both || keys == kv.Span || keys == kv.KeyAndSpan
	checks := both || keys == kv.KeyAndChecks
	if !ofOps && (len(r.Ops) > 0 || len(r.Anchor) > 0 || len(r.Others) > 0) ||
		!ofOps && !checks && len(r.Checks) > 0 || !spans && len(r.End) > 0 {
		d.invalid = "the request sets key fields that its operation does not use"
	}
}

func (d *keyCheck) ops(r *kv.Request) {
	for i := range r.Ops {
		perms := access.Write
		if r.Ops[i].Expect != kv.ExpectNothing || r.Ops[i].Delete || r.Ops[i].Add {
			perms |= access.Read
		}
		d.key(r.Ops[i].Key, perms)
	}
	d.checks(r.Checks, access.Read)
	for _, key := range r.Others {
		d.key(key, access.Write)
	}
	if len(r.Anchor) > 0 {
		d.key(r.Anchor, access.Write)
	}
}

func (d *keyCheck) checks(list []kv.Check, perms access.Permissions) {
	for i := range list {
		if c := &list[i]; len(c.End) > 0 {
			d.key(c.Key, 0)
			d.span(c.Key, c.End, perms)
		} else {
			d.key(c.Key, perms)
		}
	}
}

func (d *keyCheck) span(start, end []byte, perms access.Permissions) {
	switch {
	case d.invalid != "":
	case !kv.OfUsers(start):
		d.invalid = "the span begins outside the user keys"
	case !kv.EndsWithUsers(start, end):
		d.invalid = "the span ends outside the user keys"
	case d.perms == nil:
	case bytes.Compare(start, end) >= 0: // empty span
		d.key(start, perms)
		d.key(end, perms)
	case withinSession(start, end) && !d.perms.Unknown():
		// A session ID is a capability: the caller created the session or got the ID from its
		// creator.
	case start[0] == kv.SessionPrefix:
		if d.perms.Global()&access.Admin == 0 {
			d.deny(access.Admin, start)
		}
	case d.perms.Span(start, end)&perms != perms:
		d.deny(perms&^d.perms.Span(start, end), d.perms.Missing(start, end, perms))
	}
}

func withinSession(start, end []byte) bool {
	id, _, ok := kv.CutSessionKey(start)
	return ok && bytes.Compare(end, kv.SessionEnd(id)) <= 0
}

func (d *keyCheck) key(key []byte, perms access.Permissions) {
	switch {
	case d.invalid != "":
	case !kv.OfUsers(key):
		d.invalid = "the key is not a user key"
	case len(key) > kv.MaxKeyBytes+1:
		d.invalid = fmt.Sprintf("the key has %d bytes, the limit is %d", len(key)-1,
			kv.MaxKeyBytes)
	case d.perms == nil:
	case kv.IsRequestRecord(key):
		d.invalid = "the key is reserved for the records of request IDs"
	default:
		_, attached, ofSession := kv.CutSessionKey(key)
		if ofSession && len(attached) == 0 && d.perms.Any() {
			return // the session's own row; see span
		} else if ofSession {
			key = attached
		}
		if have := d.perms.Key(key); have&perms != perms {
			d.deny(perms&^have, key)
		}
	}
}

// reserve allows a reservation for callers with any permission on its keys. A reservation blocks
// other transactions, so read-only callers get only a brief one.
func (d *keyCheck) reserve(r *kv.Request) {
	if d.perms == nil {
		return
	}
	places := append([]kv.Check{{Key: r.Key}}, r.Checks...)
	for _, c := range places {
		perms := d.perms.Key(c.Key)
		if len(c.End) > 0 {
			perms &= d.perms.Span(c.Key, c.End)
		}
		if len(c.End) > 0 && bytes.Compare(c.Key, c.End) >= 0 {
			// An empty span is rejected later, but needs the same permission check.
			perms &= d.perms.Key(c.End)
		}
		if _, attached, ok := kv.CutSessionKey(c.Key); ok && len(attached) == 0 {
			continue
		} else if ok {
			perms = d.perms.Key(attached)
		}
		if perms == 0 {
			d.deny(access.Read, c.Key)
		}
		if perms&access.Write == 0 {
			r.Flags |= kv.FlagBrief
		}
	}
}

// maxSessionRow is an upper bound on the size of a session row, whose name has at most 1 KiB.
const maxSessionRow = 2 << 10

// sessionRows rejects attempts to store other data under session keys.
func (d *keyCheck) sessionRows(r *kv.Request) {
	check := func(key, value []byte) {
		_, attached, ok := kv.CutSessionKey(key)
		other := len(value) > maxSessionRow || len(attached) > 0 && len(value) > 0
		if ok && other && d.invalid == "" {
			d.invalid = "keys under the session prefix are reserved for session records"
		}
	}
	check(r.Key, r.Value)
	for i := range r.Ops {
		check(r.Ops[i].Key, r.Ops[i].Value)
	}
}

func (d *keyCheck) deny(perms access.Permissions, at []byte) {
	if d.missing == 0 {
		d.missing, d.at = perms, at
	}
}

// auditProcedure passes a keyspace procedure to Config.OnProcedure for auditing, at most once per
// second for repeats with the same keyspace and kind. The kind is the procedure's first byte.
func (c *stream) auditProcedure(r *kv.Request, now time.Time) {
	if c.node || c.k.cfg.OnProcedure == nil || len(r.Value) == 0 {
		return
	}
	ran := string(r.Key) + string(r.Value[:1])
	if ran != c.ran || now.Sub(c.ranAt) >= time.Second {
		c.ran, c.ranAt = ran, now
		c.k.cfg.OnProcedure(c.ctx, r.Key, r.Value)
	}
}

// Authorize checks a request that a node is about to send on behalf of a caller, exactly as if it
// had arrived on that caller's stream. It returns nil if the request may proceed.
func Authorize(r *kv.Request, perms *access.Set) *kv.Response { return authorize(r, nil, perms) }
