package access

import (
	"bytes"
	"iter"
	"slices"

	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// KeyRange is a grant on some keys of a keyspace. As in etcd, an empty End selects only Key, and an
// End of one zero byte means no upper bound.
type KeyRange struct {
	Key, End    []byte
	Permissions Permissions
}

// KeyspaceUser returns the permissions of a user that a keyspace defines for itself. The result
// allows nothing outside that keyspace, even if the user is its administrator.
func KeyspaceUser(name, keyspace string, admin bool, grants []KeyRange) *Set {
	if admin {
		return &Set{name: name, keyspaces: map[string]Permissions{keyspace: all}}
	}
	head, spans := kv.KeyspaceHead(keyspace), make([]span, len(grants))
	for i, g := range grants {
		start, end := keyspaceSpan(head, g.Key, g.End)
		spans[i] = span{string(start), string(end), g.Permissions & (Read | Write)}
	}
	return flatten(name, spans)
}

// Guest returns a caller who has no name and no permissions.
func Guest() *Caller {
	g := &Guard{}
	g.Install(&metapb.AccessList{Version: 1})
	return g.Caller("", nil, nil)
}

// keyspaceSpan converts a range of a keyspace to a span of internal keys. A range that contains no
// keys counts as its start key, as in etcd.
func keyspaceSpan(head, key, end []byte) (from, to []byte) {
	from = slices.Concat(head, key, []byte{0})
	switch {
	case string(end) == "\x00":
		to = kv.KeyspaceEnd(head)
	case bytes.Compare(key, end) < 0:
		to = slices.Concat(head, end)
	default:
		to = from
	}
	return from[:len(from)-1], to
}

// KeyspaceRange returns the permissions that a KeyspaceUser was given on every key of a range. It
// ignores permissions on the whole keyspace.
func (s *Set) KeyspaceRange(keyspace string, key, end []byte) Permissions {
	return s.Span(keyspaceSpan(kv.KeyspaceHead(keyspace), key, end))
}

// KeyspaceRanges returns, in order, the spans of a keyspace on which KeyspaceUser was given perms.
// An empty end means no upper bound.
func (s *Set) KeyspaceRanges(keyspace string, perms Permissions) iter.Seq2[[]byte, []byte] {
	head := kv.KeyspaceHead(keyspace)
	return func(yield func(start, end []byte) bool) {
		for _, p := range s.spans {
			start, inside := bytes.CutPrefix([]byte(p.start), head)
			end, bounded := bytes.CutPrefix([]byte(p.end), head)
			if !bounded {
				end = nil
			}
			if inside && p.perms&perms == perms && !yield(start, end) {
				return
			}
		}
	}
}
