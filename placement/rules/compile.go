package rules

import (
	"bytes"
	"cmp"
	"fmt"
	"slices"
	"strconv"
	"strings"

	"google.golang.org/protobuf/proto"

	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// Limits that keep a rule set manageable and small enough to store as one value in range 1. Larger
// sets are rejected.
const (
	MaxRules      = 1000
	MaxReplicas   = 7
	MaxNameBytes  = 64
	MaxLabelBytes = 128                                     // length of key=value
	MaxLabels     = 16                                      // per list in a rule
	MaxPrefix     = 1024                                    // bytes
	nameLetters   = "abcdefghijklmnopqrstuvwxyz0123456789-" // allowed in keyspace names
	// MaxFaults is the number of faults that New and Check list. The rest are only counted.
	MaxFaults = 20
)

// New compiles a copy of p. If p is invalid, New returns nil and messages that describe each fault
// and its remedy.
func New(p *metapb.RuleSet) (*Set, []string) {
	var f faults
	if n := len(p.GetRules()); n > MaxRules {
		f.add("too many rules: %d, the limit is %d", n, MaxRules)
		return nil, f.list()
	}
	var all, own []*Rule
	keyspaces := map[string]*Rule{}
	for i, x := range p.GetRules() {
		r := compile(&f, i, x)
		if r.Keyspace == "" {
			all = append(all, r)
			continue
		}
		own = append(own, r)
		head := string(kv.KeyspaceHead(r.Keyspace))
		if o := keyspaces[head]; o != nil {
			f.add("rules %s and %s are for the same keyspace %s: combine them", o.Name, r.Name,
				r.Keyspace)
		}
		keyspaces[head] = r
	}
	slices.SortStableFunc(all, func(a, b *Rule) int { return bytes.Compare(a.Prefix, b.Prefix) })
	f.samePrefix(all)
	f.sameName(append(slices.Clone(all), own...))
	if len(all) == 0 || len(all[0].Prefix) > 0 {
		f.add("no rule has the empty prefix: add one to cover all remaining keys")
	}
	if f.count > 0 {
		return nil, f.list()
	}
	return &Set{
		proto: proto.CloneOf(p), rules: append(slices.Clone(all), own...), segments: layOut(all),
		keyspaces: keyspaces,
	}, nil
}

// compile validates and compiles the i-th rule.
func compile(f *faults, i int, p *metapb.Rule) *Rule {
	subject := "rule " + strconv.Itoa(i+1)
	switch name := p.GetName(); {
	case name == "":
		f.add("%s has no name: add one", subject)
	case len(name) > MaxNameBytes:
		f.add("%s: the name has %d bytes, the limit is %d", subject, len(name), MaxNameBytes)
	case !plain(name):
		f.add("%s: the name %q may only contain letters, digits and . _ - /", subject, name)
	default:
		subject = "rule " + name
	}
	if n := len(p.GetPrefix()); n > MaxPrefix {
		f.add("%s: the prefix has %d bytes, the limit is %d", subject, n, MaxPrefix)
	}
	if name := p.GetKeyspace(); len(p.GetPrefix()) > 0 && name != "" {
		f.add("%s has both a prefix and a keyspace: split it into two rules", subject)
	} else if len(name) > kv.MaxKeyspaceName || strings.Trim(name, nameLetters) != "" {
		f.add("%s: %q is not a valid keyspace name", subject, name)
	}
	if n := p.GetReplicas(); n > MaxReplicas || n%2 == 0 {
		f.add("%s: %d replicas: use 1, 3, 5 or 7", subject, n)
	}
	r := &Rule{
		Name: p.GetName(), Prefix: bytes.Clone(p.GetPrefix()),
		Replicas: int(min(p.GetReplicas(), MaxReplicas)),
		Require:  f.labels(subject, "require", p.GetRequire()),
		Allow:    f.labels(subject, "allow", p.GetAllow()),
		Forbid:   f.labels(subject, "forbid", p.GetForbid()),
		Leaders:  f.labels(subject, "leaders", p.GetLeaders()),
		Spread:   p.GetSpread(), Keyspace: p.GetKeyspace(),
	}
	if r.Spread != "" && (len(r.Spread) > MaxLabelBytes || !plain(r.Spread)) {
		f.add("%s: spread %q is not a label key, such as zone", subject, r.Spread)
	}
	f.isolation(subject, r, p.GetIsolation())
	f.contradictions(subject, r)
	return r
}

// isolation validates and sets r's isolation label. It must equal the spread label; otherwise,
// spreading across one label could reduce diversity across the other.
func (f *faults) isolation(subject string, r *Rule, key string) {
	switch {
	case key == "":
		return
	case len(key) > MaxLabelBytes || !plain(key):
		f.add("%s: isolation %q is not a label key, such as zone", subject, key)
	case r.Spread != "" && r.Spread != key:
		f.add("%s spreads by %s but isolates by %s: use the same label for both",
			subject, r.Spread, key)
	}
	r.Spread, r.Isolate = key, key
}

// plain reports whether s contains only letters, digits and . _ - /.
func plain(s string) bool {
	for _, c := range []byte(s) {
		letter := 'a' <= c|0x20 && c|0x20 <= 'z'
		if !letter && (c < '0' || c > '9') && !bytes.ContainsRune([]byte("._-/"), rune(c)) {
			return false
		}
	}
	return true
}

// faults collects up to MaxFaults messages.
type faults struct {
	all   []string
	count int
}

func (f *faults) add(format string, args ...any) {
	if f.count++; f.count <= MaxFaults {
		f.all = append(f.all, fmt.Sprintf(format, args...))
	}
}

// list returns the messages, followed by the number omitted.
func (f *faults) list() []string {
	if f.count > MaxFaults {
		return append(f.all, fmt.Sprintf("and %d more", f.count-MaxFaults))
	}
	return f.all
}

// labels parses one of a rule's label lists.
func (f *faults) labels(subject, list string, texts []string) []Label {
	if len(texts) > MaxLabels {
		f.add("%s: %s has %d labels, the limit is %d", subject, list, len(texts), MaxLabels)
		return nil
	}
	var all []Label
	for _, text := range texts {
		l, ok := parseLabel(text)
		switch {
		case len(text) > MaxLabelBytes:
			f.add("%s: a label in %s has %d bytes, the limit is %d", subject, list, len(text), MaxLabelBytes)
		case !ok || !plain(l.Key):
			f.add("%s: %s: %q is not a label; write key=value, such as zone=a",
				subject, list, text)
		case slices.Contains(all, l):
			f.add("%s: %s lists %v twice", subject, list, l)
		default:
			all = append(all, l)
		}
	}
	return all
}

// contradictions finds constraints that no cluster could satisfy.
func (f *faults) contradictions(subject string, r *Rule) {
	for i, l := range r.Require {
		if slices.Contains(r.Forbid, l) {
			f.add("%s requires and forbids %v: remove one of them", subject, l)
		}
		for _, o := range r.Require[:i] {
			if o.Key == l.Key {
				f.add("%s requires %v and %v, but a node has only one %s: require one of them, or forbid all others", subject, o, l, l.Key)
			}
		}
	}
	for _, l := range r.Leaders {
		if slices.Contains(r.Forbid, l) {
			f.add("%s prefers leaders on %v, which it forbids: remove one of them", subject, l)
		}
		for _, o := range r.Require {
			if o.Key == l.Key && o != l {
				f.add("%s prefers leaders on %v, but requires %v, so no replica can be there", subject, l, o)
			}
		}
	}
}

// samePrefix finds duplicate prefixes in rules sorted by prefix.
func (f *faults) samePrefix(all []*Rule) {
	for i := 1; i < len(all); i++ {
		if a, b := all[i-1], all[i]; bytes.Equal(a.Prefix, b.Prefix) {
			f.add("rules %s and %s have the same prefix %q: combine them",
				a.Name, b.Name, a.Prefix)
		}
	}
}

func (f *faults) sameName(all []*Rule) {
	names := slices.SortedFunc(slices.Values(all), func(a, b *Rule) int {
		return cmp.Compare(a.Name, b.Name)
	})
	for i := 1; i < len(names); i++ {
		if n := names[i].Name; n != "" && n == names[i-1].Name {
			f.add("two rules are named %s: rename one", n)
		}
	}
}
