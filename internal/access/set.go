package access

import (
	"cmp"
	"fmt"
	"slices"

	"github.com/flotilla-kv/flotilla/internal/humanize"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// Set holds one caller's permissions. It is immutable. A nil Set allows everything.
type Set struct {
	name         string
	unknown      bool   // the node has not loaded the access list yet
	tokenInvalid bool   // the token has expired or was revoked
	metrics      bool   // see AllMetrics
	spans        []span // sorted and disjoint; adjacent spans have different permissions

	keyspaces map[string]Permissions // by name
}

// span holds the permissions on the internal keys [start, end).
type span struct {
	start, end string
	perms      Permissions
}

// Name returns the user name.
func (s *Set) Name() string {
	if s == nil {
		return ""
	}
	return s.name
}

// Unknown reports whether the node has yet to load the access list.
func (s *Set) Unknown() bool { return s != nil && s.unknown }

// Key returns the permissions on a key.
func (s *Set) Key(key []byte) Permissions {
	if s == nil {
		return all
	}
	if i := s.from(key); i < len(s.spans) && s.spans[i].start <= string(key) {
		return s.spans[i].perms
	}
	return 0
}

// Span returns the permissions that apply to every key in [start, end).
func (s *Set) Span(start, end []byte) Permissions {
	if s == nil {
		return all
	}
	perms, at := all, string(start)
	for i := s.from(start); perms != 0 && at < string(end); i++ {
		if i == len(s.spans) || s.spans[i].start > at {
			return 0
		}
		perms, at = perms&s.spans[i].perms, s.spans[i].end
	}
	return perms
}

// AnyIn returns the permissions that apply to at least one key in [start, end).
func (s *Set) AnyIn(start, end []byte) (perms Permissions) {
	if s == nil {
		return all
	}
	for i := s.from(start); i < len(s.spans) && s.spans[i].start < string(end); i++ {
		perms |= s.spans[i].perms
	}
	return perms
}

// Missing returns the first key in [start, end) on which the caller lacks one of the permissions.
func (s *Set) Missing(start, end []byte, perms Permissions) []byte {
	at := string(start)
	for i := s.from(start); at < string(end); i++ {
		if i == len(s.spans) || s.spans[i].start > at || s.spans[i].perms&perms != perms {
			return []byte(at)
		}
		at = s.spans[i].end
	}
	return start
}

// Any reports whether the caller has a permission on any key.
func (s *Set) Any() bool { return s == nil || len(s.spans) > 0 }

// Global returns the permissions that apply to all user keys.
func (s *Set) Global() Permissions { return s.Span([]byte{kv.UserPrefix}, []byte{kv.EndPrefix}) }

// AllMetrics reports whether the caller may see the metrics of all prefixes, keyspaces and users.
func (s *Set) AllMetrics() bool { return s.Global()&Admin != 0 || s.metrics }

// from returns the index of the first span that ends after key.
func (s *Set) from(key []byte) int {
	i, _ := slices.BinarySearchFunc(s.spans, key, func(p span, key []byte) int {
		if p.end <= string(key) {
			return -1
		}
		return 1
	})
	return i
}

// Clip returns the smallest span that covers the keys in [start, end) that the caller may access.
// This keeps range boundaries from revealing other users' keys. ok is false if there are no such
// keys.
func (s *Set) Clip(start, end []byte) (from, to []byte, ok bool) {
	if s == nil {
		return start, end, true
	}
	first := s.from(start)
	last := first - 1
	for last+1 < len(s.spans) && s.spans[last+1].start < string(end) {
		last++
	}
	if last < first {
		return nil, nil, false
	}
	return []byte(max(s.spans[first].start, string(start))),
		[]byte(min(s.spans[last].end, string(end))), true
}

// prefixSpan returns the internal key span for a user key prefix.
func prefixSpan(prefix []byte) (start, end string) {
	start = string(append([]byte{kv.UserPrefix}, prefix...))
	for i := len(start) - 1; i >= 0; i-- {
		if start[i] != 0xff {
			return start, start[:i] + string([]byte{start[i] + 1})
		}
	}
	return start, string([]byte{kv.EndPrefix}) // unreachable: the first byte is below 0xff
}

// compile converts grants on prefixes to a Set.
func compile(name string, grants []*metapb.AccessGrant) *Set {
	spans, metrics := make([]span, len(grants)), false
	for i, g := range grants {
		start, end := prefixSpan(g.GetPrefix())
		spans[i] = span{start, end, Permissions(g.GetRights()).withImplied() & all}
		metrics = metrics || Permissions(g.GetRights())&Metrics != 0
	}
	s := flatten(name, spans)
	s.metrics = metrics
	return s
}

// flatten merges possibly overlapping spans into a Set.
func flatten(name string, grants []span) *Set {
	type border struct {
		at     string
		change int
		perms  Permissions
	}
	var borders []border
	for _, g := range grants {
		borders = append(borders, border{g.start, 1, g.perms}, border{g.end, -1, g.perms})
	}
	slices.SortFunc(borders, func(a, b border) int { return cmp.Compare(a.at, b.at) })
	s := &Set{name: name}
	var open [3]int // for each permission bit, the number of grants that cover the current key
	for i, b := range borders {
		for bit := range open {
			if b.perms&(1<<bit) != 0 {
				open[bit] += b.change
			}
		}
		if i+1 == len(borders) || borders[i+1].at == b.at {
			continue
		}
		var perms Permissions
		for bit, n := range open {
			if n > 0 {
				perms |= 1 << bit
			}
		}
		last := len(s.spans) - 1
		switch {
		case perms == 0:
		case last >= 0 && s.spans[last].end == b.at && s.spans[last].perms == perms:
			s.spans[last].end = borders[i+1].at
		default:
			s.spans = append(s.spans, span{b.at, borders[i+1].at, perms})
		}
	}
	return s
}

// shownKeyBytes is the length to which a denial message truncates a key.
const shownKeyBytes = 80

// DenialMessage returns the message for a missing permission on an internal key.
func (s *Set) DenialMessage(r Permissions, key []byte) string {
	if s.tokenInvalid {
		return fmt.Sprintf("the token of user %q has expired or was revoked", s.name)
	}
	if len(s.spans) == 0 {
		return fmt.Sprintf("user %q has no permissions: an administrator can grant them with \"flotilla access grant %s read PREFIX\"", s.name, s.name)
	}
	what := humanize.ShortKey(key, shownKeyBytes)
	if !kv.IsKeyspaceHead(key) {
		what = "keys like " + what
	}
	return fmt.Sprintf("user %q has no permission to %s %s", s.name, r.verb(), what)
}

// Gap returns the span around an internal key in which the caller has no permissions. If reverse is
// set, it returns the span just below the key. ok is false if the caller has a permission there.
func (s *Set) Gap(key []byte, reverse bool) (start, end []byte, ok bool) {
	start, end = []byte{kv.UserPrefix}, []byte{kv.EndPrefix}
	for _, p := range s.spans {
		switch {
		case p.end <= string(key) && !(reverse && p.end == string(key)):
			start = []byte(p.end)
		case p.start > string(key) || reverse && p.start == string(key):
			return start, []byte(p.start), true
		default:
			return nil, nil, false
		}
	}
	return start, end, true
}
