// Package rules compiles and evaluates placement rules. A rule applies to a key prefix or an etcd
// keyspace, and sets the number of replicas, the allowed nodes, the failure domains to spread
// across, and the leader preferences.
//
//	metapb.RuleSet ── New ──► Set ── Of(key) ──► Rule ── Allows, Adds, Preference ──► placement
//	                           │
//	                           ├── Bounds(start, end): rule boundaries in a span
//	                           └── Check: can the current nodes satisfy it?
//
// # Invariants
//
//   - A Set is immutable and complete: every internal key has exactly one rule, the one with the
//     longest matching prefix. The rule with the empty prefix always exists, and also covers the
//     system range.
//   - Every result is a pure function of the set and the node labels. The caller filters nodes by
//     health and load.
//   - Of, Allows, Adds, Collisions and Preference do not allocate, since target selection calls
//     them in loops.
//
// # Labels
//
// A node's locality is a list of key=value tiers, from largest to smallest. Two nodes share a tier
// if they agree on it and on all larger ones, so zone a in one region differs from zone a in
// another. Nodes that both lack the spread label count as sharing it. "Place" in this package's
// names means a failure domain.
//
// # Threads
//
// All values are safe for concurrent reads.
//
// # Rejected
//
//   - An expression language: require, allow, forbid, spread and leaders cover what users need.
//   - Arbitrary spans with priorities: prefixes nest, so the longest one wins and rule order is
//     irrelevant.
//   - Per-replica constraints ("two here, one there"): spreading and leader preferences express the
//     intent, and still apply after a node or zone is lost.
package rules
