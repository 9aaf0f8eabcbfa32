package rules

import (
	"bytes"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// DefaultName is the name of a new cluster's only rule.
const DefaultName = "default"

// Rule specifies the placement of the ranges in a span. It is immutable, including its slices.
type Rule struct {
	Name     string
	Prefix   []byte  // user key prefix; empty for the default rule
	Keyspace string  // if set, the rule covers this keyspace instead of a prefix
	Replicas int     // voters: 1, 3, 5 or 7
	Require  []Label // a replica's node must have all of these
	Allow    []Label // if there are any, a replica's node must have one of these
	Forbid   []Label // a replica's node must have none of these
	Spread   string  // label key to spread across first; may be empty
	Isolate  string  // equals Spread if no failure domain may hold a majority, else empty
	Leaders  []Label // leader preferences, best first
}

// Allows reports whether a node may hold a replica.
func (r *Rule) Allows(node Labels) bool {
	for _, l := range r.Require {
		if !node.Has(l) {
			return false
		}
	}
	for _, l := range r.Forbid {
		if node.Has(l) {
			return false
		}
	}
	return len(r.Allow) == 0 || slices.ContainsFunc(r.Allow, node.Has)
}

// Why describes the constraint that a node violates, or returns "".
func (r *Rule) Why(node Labels) string {
	for _, l := range r.Require {
		if node.Has(l) {
			continue
		}
		has := "lacks that label"
		if v := node.Value(l.Key); v != "" {
			has = "has " + v
		}
		return fmt.Sprintf("rule %s requires %v, but the node %s", r.Name, l, has)
	}
	for _, l := range r.Forbid {
		if node.Has(l) {
			return fmt.Sprintf("rule %s forbids %v", r.Name, l)
		}
	}
	if !r.Allows(node) {
		return fmt.Sprintf("rule %s allows only %s", r.Name, join(r.Allow, " or "))
	}
	return ""
}

// Preference ranks a node as a leader: 0 is best, and len(r.Leaders) means that no preference
// matches.
func (r *Rule) Preference(node Labels) int {
	for i, l := range r.Leaders {
		if node.Has(l) {
			return i
		}
	}
	return len(r.Leaders)
}

// String describes the rule in one line, without its prefix.
func (r *Rule) String() string {
	noun := "replicas"
	if r.Replicas == 1 {
		noun = "replica"
	}
	parts := []string{fmt.Sprintf("%d %s", r.Replicas, noun)}
	if len(r.Require) > 0 {
		parts = append(parts, "on "+join(r.Require, " and "))
	}
	if len(r.Allow) > 0 {
		parts = append(parts, "only on "+join(r.Allow, " or "))
	}
	if len(r.Forbid) > 0 {
		parts = append(parts, "not on "+join(r.Forbid, " or "))
	}
	if r.Spread != "" {
		parts = append(parts, "spread by "+r.Spread)
	}
	if r.Isolate != "" {
		parts = append(parts, "never a majority in one "+r.Isolate)
	}
	if len(r.Leaders) > 0 {
		parts = append(parts, "leaders on "+join(r.Leaders, ", else "))
	}
	return strings.Join(parts, ", ")
}

func join(all []Label, by string) string {
	var texts []string
	for _, l := range all {
		texts = append(texts, l.String())
	}
	return strings.Join(texts, by)
}

// samePlacement reports whether two rules specify the same placement.
func (r *Rule) samePlacement(o *Rule) bool {
	return r.Replicas == o.Replicas && r.Spread == o.Spread && r.Isolate == o.Isolate &&
		slices.Equal(r.Require, o.Require) && slices.Equal(r.Forbid, o.Forbid) &&
		slices.Equal(r.Allow, o.Allow) && slices.Equal(r.Leaders, o.Leaders)
}

// Set is an immutable, compiled rule set.
type Set struct {
	proto    *metapb.RuleSet
	rules    []*Rule // sorted by prefix, followed by the keyspace rules
	segments []segment
	// keyspaces holds the keyspace rules, indexed by the keyspace's head key (see kv.KeyspaceHead).
	// They need no segments, because a keyspace already has its own range.
	keyspaces map[string]*Rule
}

// segment is a span of internal keys that ends where the next one starts. The first starts at the
// empty key, and adjacent segments have different rules.
type segment struct {
	start []byte
	rule  *Rule
}

// Default returns a new cluster's set: one rule without constraints. factor is rounded down to an
// odd number between 1 and 7.
func Default(factor int) *Set {
	factor = min(max(factor, 1), MaxReplicas)
	factor -= 1 - factor%2
	s, _ := New(&metapb.RuleSet{
		Rules: []*metapb.Rule{{Name: DefaultName, Replicas: uint32(factor)}},
	})
	return s
}

// Proto returns the stored form of the set. The caller must not modify it.
func (s *Set) Proto() *metapb.RuleSet { return s.proto }

// Version returns the set's version, or 0 if it was never stored.
func (s *Set) Version() uint64 { return s.proto.GetVersion() }

// Rules returns all rules, sorted by prefix. The caller must not modify the slice.
func (s *Set) Rules() []*Rule { return s.rules }

// Of returns the rule for an internal key, never nil. System keys follow the rule with the empty
// prefix.
func (s *Set) Of(internalKey []byte) *Rule {
	if len(s.keyspaces) > 0 {
		if head, _, ok := kv.CutKeyspaceKey(internalKey); ok {
			if r := s.keyspaces[string(head)]; r != nil {
				return r
			}
		}
	}
	return s.segments[s.at(internalKey)].rule
}

// at returns the index of the segment that contains key.
func (s *Set) at(key []byte) int {
	i, found := slices.BinarySearchFunc(s.segments, key, func(g segment, key []byte) int {
		return bytes.Compare(g.start, key)
	})
	if !found {
		i--
	}
	return i
}

// Bounds returns the rule boundaries strictly inside [start, end) as sorted internal keys. An empty
// end is unbounded. The caller must not modify the keys. If there are none, Bounds does not
// allocate.
func (s *Set) Bounds(start, end []byte) [][]byte {
	var bounds [][]byte
	for _, g := range s.segments[s.at(start)+1:] {
		if len(end) > 0 && bytes.Compare(g.start, end) >= 0 {
			break
		}
		bounds = append(bounds, g.start)
	}
	return bounds
}

// Differs reports whether two sets place any key differently, ignoring versions and names.
func (s *Set) Differs(o *Set) bool {
	return !slices.EqualFunc(s.segments, o.segments, func(a, b segment) bool {
		return bytes.Equal(a.start, b.start) && a.rule.samePlacement(b.rule)
	}) || !maps.EqualFunc(s.keyspaces, o.keyspaces, (*Rule).samePlacement)
}

// layOut divides the internal keyspace into segments, each governed by the rule with the longest
// matching prefix. The rules are sorted by prefix, so each comes after the rules that enclose it.
// Where a nested prefix ends, the enclosing rule applies again.
func layOut(sorted []*Rule) []segment {
	type open struct {
		end  []byte
		rule *Rule
	}
	segments := []segment{{rule: sorted[0]}}
	begin := func(start []byte, r *Rule) {
		if last := &segments[len(segments)-1]; bytes.Equal(last.start, start) {
			last.rule = r // the previous segment is empty
			return
		}
		segments = append(segments, segment{start, r})
	}
	around := []open{{rule: sorted[0]}}
	closeUpTo := func(key []byte) { // a nil key closes all open prefixes
		for len(around) > 1 {
			top := around[len(around)-1]
			if key != nil && bytes.Compare(top.end, key) > 0 {
				return
			}
			around = around[:len(around)-1]
			begin(top.end, around[len(around)-1].rule)
		}
	}
	for _, r := range sorted[1:] {
		start, end := Span(r.Prefix)
		closeUpTo(start)
		begin(start, r)
		around = append(around, open{end: end, rule: r})
	}
	closeUpTo(nil)
	return slices.CompactFunc(segments, func(a, b segment) bool { return a.rule == b.rule })
}

// Span returns the internal keys under a user key prefix.
func Span(prefix []byte) (start, end []byte) {
	start = kv.UserKey(nil, prefix)
	return start, kv.PrefixEnd(start)
}
