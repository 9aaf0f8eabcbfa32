package history

import (
	"bytes"
	"strings"

	"google.golang.org/protobuf/proto"

	"github.com/flotilla-kv/flotilla/internal/access"
	"github.com/flotilla-kv/flotilla/internal/eventkind"
	"github.com/flotilla-kv/flotilla/proto/activitypb"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// Permissions are checked when a record is read, so a revocation also hides the past.
//
// Every user may see which nodes are up and where ranges are, as routing shows that anyway. The
// texts of those events contain no keys, keyspaces or user names, so that clearing the other fields
// is enough. Any other event is hidden unless a rule below allows it.
//
// Records hold only the beginning of a long key, and the check uses that. Grants are on prefixes,
// so whoever may read the beginning of a key may read the whole key.

func isAdmin(perms *access.Set) bool { return perms.Global()&access.Admin != 0 }

// redactEvent returns what a user may see of an event, or nil. It does not modify e.
func redactEvent(e *activitypb.Event, perms *access.Set) *activitypb.Event {
	if isAdmin(perms) {
		return e
	}
	e = proto.CloneOf(e)
	if e.User != perms.Name() {
		e.User, e.Address = "", ""
	}
	readsKeyspace := e.Keyspace != "" && perms.Keyspace(e.Keyspace)&access.Read != 0
	switch {
	case readsKeyspace:
		return e
	case e.Kind == eventkind.Node || isAboutRanges(e.Kind):
		if e.Keyspace = ""; perms.Key(internalKey(e.Start))&access.Read == 0 {
			e.Start, e.Truncated = nil, false
		}
		return e
	case e.Kind == eventkind.Quota && perms.Key(internalKey(e.Start))&access.Read != 0:
		return e
	case e.Kind != eventkind.Delete || e.Keyspace != "" || e.Start == nil:
		return nil
	}
	start, end := internalKey(e.Start), []byte{kv.EndPrefix}
	if len(e.End) > 0 {
		end = internalKey(e.End)
	}
	if readsSpan(perms, start, end) {
		return e
	}
	if _, _, overlaps := perms.Clip(start, end); !overlaps {
		return nil
	}
	e.Text = "keys were deleted in a span that includes some of yours"
	e.Start, e.End, e.Truncated, e.Keys = nil, nil, false, 0
	return e
}

func isUserKey(internal []byte) bool { return len(internal) > 0 && internal[0] == kv.UserPrefix }

func internalKey(key []byte) []byte { return append([]byte{kv.UserPrefix}, key...) }

// readsSpan reports whether a user may read all of a span of internal keys. Its end is then either
// a key that they may read, or the end of one of their prefixes.
func readsSpan(perms *access.Set, start, end []byte) bool {
	if kv.IsKeyspaceHead(start) {
		return bytes.Equal(end, kv.KeyspaceEnd(start)) &&
			perms.Keyspace(keyspaceName(start))&access.Read != 0
	}
	// Span allows everything in an empty span, which two shortened keys may form.
	return perms.Key(start)&perms.Span(start, end)&access.Read != 0
}

// keyspaceName returns the keyspace that an internal key belongs to, or "".
func keyspaceName(key []byte) string {
	head, _, ok := kv.CutKeyspaceKey(key)
	if !ok {
		return ""
	}
	// A raw request may carry any bytes, but protobuf cannot encode a string with invalid UTF-8.
	return strings.ToValidUTF8(string(head[1:len(head)-1]), "?")
}
