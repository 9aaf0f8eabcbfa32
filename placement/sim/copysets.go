package sim

import (
	"slices"

	"github.com/flotilla-kv/flotilla/internal/ids"
)

// layout describes which nodes share ranges. It is computed from the true state, without the
// driver's counts.
type layout struct {
	nodes int // that hold replicas
	peers int // the most that any node has
	sets  int // distinct replica sets
	pairs int // of nodes that share a range
	// triangles counts the triples of nodes in which each pair shares a range, and angles those in
	// which two pairs with a given common node do.
	triangles, angles int
}

func (w *World) layout() (l layout) {
	sets := map[[7]ids.NodeID]bool{}
	for _, r := range w.ranges { // order-free: a set
		var set [7]ids.NodeID
		_, voters := halves(r.desc)
		slices.Sort(voters)
		copy(set[:], voters)
		sets[set] = true
	}
	peers := map[ids.NodeID]map[ids.NodeID]bool{}
	for set := range sets { // order-free: sets
		for _, a := range set {
			for _, b := range set {
				if a != 0 && peers[a] == nil {
					peers[a] = map[ids.NodeID]bool{}
				}
				if a != 0 && b != 0 && a != b {
					peers[a][b] = true
				}
			}
		}
	}
	l.nodes, l.sets = len(peers), len(sets)
	for a, of := range peers { // order-free: sums
		l.peers, l.pairs = max(l.peers, len(of)), l.pairs+len(of)
		l.angles += len(of) * (len(of) - 1) / 2
		for b := range of {
			for c := range of {
				if a < b && b < c && peers[b][c] {
					l.triangles++
				}
			}
		}
	}
	l.pairs /= 2
	return l
}

// risks returns the chances that the failure of three random nodes loses a range, and that it costs
// a range its quorum. They are exact if every range has three replicas.
func (l layout) risks() (loss, quorum float64) {
	triples := float64(l.nodes) * float64(l.nodes-1) * float64(l.nodes-2) / 6
	withPair := l.pairs*(l.nodes-2) - l.angles + l.triangles // by inclusion and exclusion
	return float64(l.sets) / triples, float64(withPair) / triples
}
