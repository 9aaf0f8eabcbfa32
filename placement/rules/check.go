package rules

import (
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/flotilla-kv/flotilla/internal/version"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// Check validates s against the cluster's nodes. nodes holds the localities of all members that are
// not leaving, whether live or not.
//
// The caller must reject the change if there are any faults. Warnings flag rules that give less
// protection than they appear to, or that need additional nodes. A fault in a rule that is
// unchanged from old (which may be nil) is downgraded to a warning, so that an existing problem,
// such as three replicas in a cluster that is still growing, does not block other changes.
func Check(s, old *Set, nodes []Labels) (faulty, warnings []string) {
	c := checker{nodes: nodes, values: map[string]map[string]bool{}}
	for _, n := range nodes {
		for _, l := range n {
			if c.values[l.Key] == nil {
				c.values[l.Key] = map[string]bool{}
			}
			c.values[l.Key][l.Value] = true
		}
	}
	for _, r := range s.rules {
		c.refuse = &c.faults
		if old != nil && slices.ContainsFunc(old.rules, func(o *Rule) bool {
			return o.Name == r.Name && o.samePlacement(r)
		}) {
			c.refuse = &c.warnings
		}
		c.rule(r)
	}
	return c.faults.list(), c.warnings.list()
}

// CheckVersion returns a fault if p needs a higher cluster version.
func CheckVersion(p *metapb.RuleSet, at version.Cluster) (faulty []string) {
	for _, r := range p.GetRules() {
		if len(r.GetAllow()) > 0 && at < version.AllowedLabels {
			return []string{fmt.Sprintf("rule %s has allow, which this cluster does not support yet: run flotilla upgrade finalize, or forbid the other labels", r.GetName())}
		}
	}
	return nil
}

// checker validates rules against a set of nodes.
type checker struct {
	nodes            []Labels
	values           map[string]map[string]bool // label values by key
	faults, warnings faults
	// where unsatisfiable rules are reported: faults, or warnings if the rule is unchanged
	refuse *faults
}

func (c *checker) rule(r *Rule) {
	var allowed []Labels
	for _, n := range c.nodes {
		if r.Allows(n) {
			allowed = append(allowed, n)
		}
	}
	if len(allowed) < r.Replicas {
		c.tooFew(r, len(allowed))
	}
	for _, l := range r.Allow {
		if !c.known(l) {
			c.warnings.add("rule %s allows %v, which no node has%s", r.Name, l, c.suggest(l))
		}
	}
	for _, l := range r.Forbid {
		if !c.known(l) {
			c.warnings.add("rule %s forbids %v, which no node has%s", r.Name, l, c.suggest(l))
		}
	}
	c.leaders(r, allowed)
	if r.Spread != "" && len(allowed) > 0 {
		c.spread(r, allowed)
	}
}

// tooFew reports that too few nodes satisfy r, with the remedy.
func (c *checker) tooFew(r *Rule, allowed int) {
	for _, l := range r.Require {
		if !c.known(l) {
			c.refuse.add("rule %s requires %v, which no node has%s", r.Name, l, c.suggest(l))
			return
		}
	}
	which, what := "nodes are eligible", "add nodes or reduce replicas"
	if len(r.Require)+len(r.Allow)+len(r.Forbid) > 0 {
		which = "nodes satisfy its constraints"
		what = "add matching nodes, reduce replicas or relax the constraints"
	}
	c.refuse.add("rule %s needs %d replicas on different nodes, but only %d of %d %s: %s",
		r.Name, r.Replicas, allowed, len(c.nodes), which, what)
}

// leaders warns about leader preferences that no allowed node matches.
func (c *checker) leaders(r *Rule, allowed []Labels) {
	for _, l := range r.Leaders {
		switch {
		case !c.known(l):
			c.warnings.add("rule %s prefers leaders on %v, which no node has%s", r.Name, l,
				c.suggest(l))
		case !slices.ContainsFunc(allowed, func(n Labels) bool { return n.Has(l) }):
			c.warnings.add("rule %s prefers leaders on %v, but allows no replica there", r.Name, l)
		}
	}
}

// spread warns if the spread label cannot protect against the loss of a failure domain.
func (c *checker) spread(r *Rule, allowed []Labels) {
	places := map[string]int{}
	lack := 0
	for _, n := range allowed {
		if p := n.Place(r.Spread); p != "" {
			places[p]++
		} else {
			lack++
		}
	}
	switch {
	case len(places) == 0:
		tell := &c.warnings
		if r.Isolate != "" { // with isolation, too few replicas could be placed, so reject the rule
			tell = c.refuse
		}
		tell.add("rule %s spreads by %s, but none of its allowed nodes has that label: start nodes with --locality %s=…", r.Name, r.Spread, r.Spread)
		return
	case lack > 0:
		c.warnings.add("rule %s spreads by %s, which %d of its %d nodes lack: they count as one failure domain", r.Name, r.Spread, lack, len(allowed))
	}
	if lack > 0 {
		places[""] = lack
	}
	if r.Replicas == 1 {
		return
	}
	switch n := len(places); {
	case r.Isolate != "" && forcesMajority(r, places):
		c.refuse.add("rule %s isolates %d replicas by %s, but only %d can be placed: add nodes in other failure domains, or remove isolation", r.Name, r.Replicas, r.Isolate, r.Placeable(allowed))
	case n == 1:
		c.warnings.add("rule %s spreads by %s, but all its nodes are in the same one: losing it makes the ranges unavailable", r.Name, r.Spread)
	case forcesMajority(r, places):
		c.warnings.add("rule %s spreads %d replicas by %s, but one of its %d failure domains must hold a majority: losing it makes ranges unavailable", r.Name, r.Replicas, r.Spread, n)
	}
}

// forcesMajority reports whether one failure domain must hold a majority because the others have
// too few nodes.
func forcesMajority(r *Rule, places map[string]int) bool {
	limit := (r.Replicas - 1) / 2 // most replicas that a domain can hold without having a majority
	room := 0
	for _, nodes := range places {
		room += min(nodes, limit)
	}
	return room < r.Replicas
}

func (c *checker) known(l Label) bool { return c.values[l.Key][l.Value] }

// maxNamed limits the values listed in a message.
const maxNamed = 10

// suggest lists the existing alternatives to an unknown label.
func (c *checker) suggest(l Label) string {
	values := slices.Sorted(maps.Keys(c.values[l.Key]))
	if len(values) == 0 {
		if keys := slices.Sorted(maps.Keys(c.values)); len(keys) > 0 {
			return fmt.Sprintf(" (there is no %s label; nodes have %s)", l.Key, listSome(keys))
		}
		return " (nodes have no labels: start them with --locality)"
	}
	return fmt.Sprintf(" (known values of %s: %s)", l.Key, listSome(values))
}

// listSome joins up to maxNamed items.
func listSome(all []string) string {
	more := ""
	if len(all) > maxNamed {
		more = fmt.Sprintf(" and %d more", len(all)-maxNamed)
		all = all[:maxNamed]
	}
	return strings.Join(all, ", ") + more
}
