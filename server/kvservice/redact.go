package kvservice

import (
	"slices"

	"google.golang.org/protobuf/proto"

	"github.com/flotilla-kv/flotilla/internal/access"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// redact removes information that the caller may not see from a response. It does not modify r,
// which may be shared.
func redact(r *kv.Response, request *kv.Request, perms *access.Set) *kv.Response {
	if request.Verb == kv.VerbCollectClocks && len(r.Rows) > 0 {
		out := kv.Collected(r.Timestamp, RedactUncovered(r.Spans(), perms))
		out.ID = r.ID
		return out
	}
	r = RedactRanges(r, perms)
	if isUnreadableAttachment(r.ResumeKey, perms) {
		return &kv.Response{ID: r.ID, Code: kv.CodeDenied, Message: "the session has too many keys that you may not read: ask its owner or an administrator"}
	}
	if rows, changed := RedactAttachments(r.Rows, perms); changed {
		out := *r
		out.Rows = rows
		return &out
	}
	if perms == nil || !r.Found || request.Verb != kv.VerbPut &&
		(request.Verb.Keys() != kv.KeysOfOps || request.Verb == kv.VerbDecide) {
		return r
	}
	if mayReadAll(request, perms) {
		return r
	}
	out := *r
	out.Found = false
	return &out
}

// RedactUncovered clips a view's uncovered spans, whose bounds may be other users' keys.
func RedactUncovered(uncovered []kv.Check, perms *access.Set) (spans []kv.Check) {
	for _, span := range uncovered {
		if key, end, ok := perms.Clip(span.Key, span.End); ok {
			spans = append(spans, kv.Check{Key: key, End: end})
		}
	}
	return spans
}

// RedactAttachments replaces the unreadable keys in a session's rows, which anyone with its ID may
// scan, with the empty key. Omitting the rows would let a client end the session without deleting
// those keys. No client can delete the empty key.
func RedactAttachments(rows []kv.KeyValue, perms *access.Set) (_ []kv.KeyValue, changed bool) {
	if perms == nil || len(rows) == 0 {
		return rows, false
	}
	id, _, ofSession := kv.CutSessionKey(rows[0].Key)
	for i := 0; ofSession && i < len(rows); i++ {
		if isUnreadableAttachment(rows[i].Key, perms) {
			if !changed {
				rows, changed = slices.Clone(rows), true
			}
			rows[i].Key = kv.AttachedKey(id, kv.UserKey(nil, nil))
		}
	}
	return rows, changed
}

func isUnreadableAttachment(row []byte, perms *access.Set) bool {
	_, key, _ := kv.CutSessionKey(row)
	return perms != nil && len(key) > 0 && perms.Global()&access.Admin == 0 &&
		perms.Key(key)&access.Read == 0
}

// RedactRanges clips the range descriptors in a response to the keys that the caller may access.
func RedactRanges(r *kv.Response, perms *access.Set) *kv.Response {
	if perms == nil || len(r.Descriptors) == 0 {
		return r
	}
	out := *r
	out.Descriptors = nil
	for _, data := range r.Descriptors {
		var d metapb.RangeDescriptor
		if proto.Unmarshal(data, &d) != nil || !Clip(&d, perms) {
			continue // the client will look up the range
		}
		if data, err := proto.Marshal(&d); err == nil {
			out.Descriptors = append(out.Descriptors, data)
		}
	}
	return &out
}

// mayReadAll reports whether the caller may learn whether the keys of a write existed.
func mayReadAll(r *kv.Request, perms *access.Set) bool {
	for i := range r.Ops {
		if perms.Key(r.Ops[i].Key)&access.Read == 0 {
			return false
		}
	}
	return len(r.Key) == 0 || perms.Key(r.Key)&access.Read != 0
}

// Clip narrows a descriptor to the keys that the caller may access, because range boundaries may
// reveal other users' keys. It reports whether any keys remain.
func Clip(d *metapb.RangeDescriptor, perms *access.Set) (ok bool) {
	d.Start, d.End, ok = perms.Clip(d.GetStart(), d.GetEnd())
	return ok
}
