package sim

import (
	"fmt"
	"maps"
	"math"
	"slices"
	"time"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// maxViolations limits the violations recorded.
const maxViolations = 20

// counters holds event counts since the last mark command.
type counters struct {
	orders, refused int
	executed        map[metapb.OrderKind]int

	moves       int   // replica moves started
	bytes       int64 // snapshot bytes
	splits      int
	loadSplits  int
	merges      int
	queued      time.Duration // longest time that a snapshot waited for a slot
	receiving   int           // peak concurrent snapshots to one node
	receiveRate int64         // peak bytes received by one node in a second
	leaderless  time.Duration // longest time any range had no leader
	twice       int           // replicas that moved again within an hour
	came        map[replicaKey]time.Duration
}

// replicaKey identifies a replica by range and node.
type replicaKey struct {
	r ids.RangeID
	n ids.NodeID
}

func (t *counters) reset() {
	came := t.came
	if came == nil {
		came = make(map[replicaKey]time.Duration)
	}
	*t = counters{executed: make(map[metapb.OrderKind]int), came: came}
}

func (t *counters) transfers() int {
	return t.executed[metapb.OrderKind_ORDER_KIND_TRANSFER_LEADER]
}

// replicaAdded records that n received a replica of r.
func (w *World) replicaAdded(r *simRange, n ids.NodeID) {
	w.counters.moves++
	w.counters.came[replicaKey{r.id, n}] = w.now
}

func (w *World) replicaRemoved(r *simRange, n ids.NodeID) {
	if came, ok := w.counters.came[replicaKey{r.id, n}]; ok && w.now-came < time.Hour {
		w.counters.twice++
	}
	delete(w.counters.came, replicaKey{r.id, n})
}

// minWork is the amount of movement that a perfect scheduler would need.
type minWork struct {
	moves     int
	bytes     int64
	transfers int
}

// violate records an invariant violation.
func (w *World) violate(format string, args ...any) {
	if len(w.violations) < maxViolations {
		w.violations = append(w.violations,
			fmt.Sprintf("%s ", clock(w.now))+fmt.Sprintf(format, args...))
	}
}

// These constants bound how long placement may act on outdated liveness. Nodes report every second
// and become suspect after three seconds without a report, and obsolete operators are cancelled in
// the next step.
const (
	detectDownAfter = 3500 * time.Millisecond
	detectUpAfter   = time.Second
)

// seemsUp reports whether a node is up, or failed too recently for placement to know.
func (w *World) seemsUp(id ids.NodeID) bool {
	n := w.node(id)
	return n.up || n.died > 0 && w.now-n.died < detectDownAfter
}

// lost reports whether a node has been down long enough for its replicas to be replaced, and is
// either still down or has only just restarted.
func (w *World) lost(id ids.NodeID) bool {
	n := w.node(id)
	until := w.now
	if n.up {
		until = n.began
	}
	return (!n.up || w.now-n.began < detectUpAfter) &&
		until-n.died >= w.cfg.DeadAfter-2*heartbeatEvery
}

// checkChange checks the invariants for a replica change. Quorum is checked against the true state,
// since the leader enforces it. The rest is checked against what placement can know.
func (w *World) checkChange(before, after *metapb.RangeDescriptor) {
	id := ids.RangeID(before.GetRangeId())
	if w.survives(before, w.up) >= 0 && w.survives(after, w.up) < 0 {
		w.violate("%v lost its majority through a replica change: %v", id, formatReplicas(after))
		return
	}
	if w.rule(before).GetReplicas() < 3 {
		return
	}
	weaker := func(up func(ids.NodeID) bool) bool {
		return w.survives(before, up) >= 1 && w.survives(after, up) < 1
	}
	if weaker(w.up) && weaker(w.seemsUp) {
		// a violation only if it holds in both the true state and placement's view
		w.violate("%v can no longer tolerate a failure after a replica change: %v", id, formatReplicas(after))
	}
	if zone := w.zoneMajority(after); zone != "" && w.avoidable(before, after) {
		w.violate("zone %s got a majority of %v: %v, before %v", zone, id, formatReplicas(after), formatReplicas(before))
	}
}

// avoidable reports whether placement could have avoided giving a zone a majority. A majority is
// acceptable if:
//
//   - a zone already had one;
//   - there were fewer than three voters, so one zone's failure was already fatal;
//   - a voter was lost, so one zone's failure was already fatal and any replica is better than
//     none;
//   - the other zones have too few eligible nodes or, if voters were only removed, too few of the
//     existing voters.
//
// If the rule requires isolation, only the first exception applies, plus the last if voters were
// only removed.
func (w *World) avoidable(before, after *metapb.RangeDescriptor) bool {
	voters, _ := halves(before)
	_, then := halves(after)
	rule := w.rule(before)
	switch {
	case w.zoneMajority(before) != "":
		return false
	case rule.GetIsolation() != "" && len(then) >= len(voters):
		return true
	case rule.GetIsolation() != "":
	case len(voters) < 3 || slices.ContainsFunc(voters, w.lost):
		return false
	}
	room := make(map[string]int)
	for _, n := range w.nodes {
		holds, s := slices.Contains(voters, n.id), w.membership[n.id]
		switch {
		case n.spec.Zone == "" || !allowed(rule, n):
		case len(then) < len(voters) && !holds:
			// placement could only choose among the current voters
		case holds && s <= metapb.NodeStanding_NODE_STANDING_DRAINING,
			n.up && s == metapb.NodeStanding_NODE_STANDING_ACTIVE && w.now-n.began >= detectUpAfter:
			room[n.spec.Zone]++
		}
	}
	sum, highest := 0, max(1, (len(then)-1)/2)
	for _, nodes := range room { // order-free: a sum
		sum += min(nodes, highest)
	}
	return sum >= len(then)
}

// zoneMajority returns the zone with a majority of voters in either half of d's configuration, or
// "".
func (w *World) zoneMajority(d *metapb.RangeDescriptor) string {
	before, after := halves(d)
	for _, half := range [][]ids.NodeID{before, after} {
		if len(half) < 3 {
			continue
		}
		count := make(map[string]int)
		for _, n := range half {
			zone := w.node(n).spec.Zone
			if count[zone]++; zone != "" && count[zone] > len(half)/2 {
				return zone
			}
		}
	}
	return ""
}

func formatReplicas(d *metapb.RangeDescriptor) string {
	text := ""
	for _, p := range d.GetReplicas() {
		mark := map[metapb.ReplicaRole]string{
			roleLearner: " learner", roleIncoming: " incoming", roleDemoting: " demoting",
		}[p.GetRole()]
		text += fmt.Sprintf(" n%d%s", p.GetNodeId(), mark)
	}
	return text[min(1, len(text)):]
}

// usable reports whether n should hold replicas and leaders.
func (w *World) usable(n *node) (replicas, leaders bool) {
	s := w.membership[n.id]
	replicas = n.up && s <= metapb.NodeStanding_NODE_STANDING_DRAINING
	return replicas, replicas && s == metapb.NodeStanding_NODE_STANDING_ACTIVE
}

// rule returns a range's rule. It is deliberately naive and independent of package rules.
func (w *World) rule(d *metapb.RangeDescriptor) *metapb.Rule {
	best := &metapb.Rule{Replicas: uint32(w.cfg.Factor)}
	longest := -1
	for _, r := range w.rules {
		prefix := string(r.GetPrefix())
		start := string(d.GetStart())
		inside := len(start) > 0 && start[0] == w.keys.key(0)[0] &&
			len(start[1:]) >= len(prefix) && start[1:1+len(prefix)] == prefix
		if (prefix == "" || inside) && len(prefix) > longest {
			best, longest = r, len(prefix)
		}
	}
	return best
}

// allowed reports whether a rule allows replicas on n.
func allowed(rule *metapb.Rule, n *node) bool {
	for _, l := range rule.GetRequire() {
		if !n.has(l) {
			return false
		}
	}
	return !slices.ContainsFunc(rule.GetForbid(), n.has)
}

// crowding returns how many of d's voters the most crowded zone must hold under the best possible
// placement.
func (w *World) crowding(d *metapb.RangeDescriptor) int {
	rule, room := w.rule(d), make(map[string]int)
	for _, n := range w.nodes {
		if replicas, _ := w.usable(n); replicas && allowed(rule, n) {
			room[n.spec.Zone]++
		}
	}
	for highest := 1; ; highest++ {
		sum := 0
		for _, nodes := range room { // order-free
			sum += min(nodes, highest)
		}
		if sum >= int(rule.GetReplicas()) || highest > len(w.nodes) {
			return highest
		}
	}
}

// rangeProblem describes why r has not converged, or returns "".
func (w *World) rangeProblem(r *simRange) string {
	before, voters := halves(r.desc)
	rule := w.rule(r.desc)
	room, in := 0, make(map[string]int)
	for _, n := range w.nodes {
		replicas, _ := w.usable(n)
		if !replicas || !allowed(rule, n) {
			continue
		}
		if in[n.spec.Zone]++; rule.GetIsolation() == "" ||
			in[n.spec.Zone] <= max(1, (int(rule.GetReplicas())-1)/2) {
			room++
		}
	}
	want := min(int(rule.GetReplicas()), room)
	want -= 1 - want%2
	switch {
	case r.leader == 0:
		return "has no leader"
	case r.desc.IsJoint() || len(before) != len(voters) || r.desc.HasLearner() || r.change != nil:
		return "is being changed: " + formatReplicas(r.desc)
	case len(voters) != want:
		return fmt.Sprintf("has %d replicas, not %d: %s", len(voters), want, formatReplicas(r.desc))
	}
	zones := make(map[string]int)
	for _, id := range voters {
		n := w.node(id)
		if replicas, _ := w.usable(n); !replicas || !allowed(rule, n) {
			return fmt.Sprintf("has a replica on %v", id)
		}
		if zones[n.spec.Zone]++; n.spec.Zone != "" && zones[n.spec.Zone] > w.crowding(r.desc) {
			return fmt.Sprintf("has %d replicas in zone %s", zones[n.spec.Zone], n.spec.Zone)
		}
	}
	if _, leads := w.usable(w.node(r.leader)); !leads {
		return fmt.Sprintf("is led by %v", r.leader)
	}
	return ""
}

// bounds is the allowed deviation as a fraction of the mean; 0 allows any.
type bounds struct{ leaders, bytes float64 }

// whyNotConverged describes why the world has not converged, or returns "".
func (w *World) whyNotConverged(b bounds) string {
	if d := w.driving(); d == nil {
		return "no placement driver is active"
	}
	if n := w.watch.running(); n > 0 {
		return fmt.Sprintf("%d operators are running", n)
	}
	if why := w.uneven(b); why != "" { // the cheap check first
		return why
	}
	for _, id := range slices.Sorted(maps.Keys(w.ranges)) {
		if why := w.rangeProblem(w.ranges[id]); why != "" {
			return fmt.Sprintf("%v %s", id, why)
		}
	}
	return ""
}

// uneven describes a node outside the bounds, or returns "". A deviation of one leader or one range
// is always allowed.
func (w *World) uneven(b bounds) string {
	largest := minSnapshot
	for _, r := range w.ranges { // order-free: a maximum
		largest = max(largest, r.bytes)
	}
	shares := w.shares()
	for _, n := range w.nodes {
		s, ok := shares[n.id]
		if !ok {
			continue
		}
		if off := math.Abs(float64(len(n.leads)) - s.leaders); b.leaders > 0 && s.leads &&
			off > max(1.5, b.leaders*s.leaders) {
			return fmt.Sprintf("%v leads %d, its share is %.1f", n.id, len(n.leads), s.leaders)
		}
		if off := math.Abs(float64(n.bytes) - s.bytes); b.bytes > 0 &&
			off > max(float64(largest), b.bytes*s.bytes) {
			return fmt.Sprintf("%v holds %s, its share is %s", n.id, size(n.bytes), size(int64(s.bytes)))
		}
	}
	return ""
}

// share is a node's fair share.
type share struct {
	leads          bool
	leaders, bytes float64
}

// shares divides leaders equally, and bytes by disk size, among the usable nodes. It ignores rules:
// scripts that pin ranges must choose suitable bounds.
func (w *World) shares() map[ids.NodeID]share {
	var leaders, bytes, disks, leading float64
	for _, n := range w.nodes {
		leaders += float64(len(n.leads))
		bytes += float64(n.bytes)
		replicas, leads := w.usable(n)
		if replicas {
			disks += float64(n.spec.Disk)
		}
		if leads {
			leading++
		}
	}
	shares := make(map[ids.NodeID]share)
	for _, n := range w.nodes {
		if replicas, leads := w.usable(n); replicas {
			s := share{leads: leads, bytes: bytes * float64(n.spec.Disk) / disks}
			if leads {
				s.leaders = leaders / leading
			}
			shares[n.id] = s
		}
	}
	return shares
}

// computeMinWork sums each node's deficit of bytes and leaders. Moves are counted in ranges of mean
// size.
func (w *World) computeMinWork() minWork {
	var l minWork
	var missing, total float64
	var leaders float64
	shares := w.shares()
	for _, id := range slices.Sorted(maps.Keys(shares)) {
		n, s := w.node(id), shares[id]
		missing += max(0, s.bytes-float64(n.bytes))
		leaders += max(0, s.leaders-float64(len(n.leads)))
	}
	replicas := 0
	for _, n := range w.nodes {
		total += float64(n.bytes)
		replicas += len(n.holds)
	}
	l.bytes = int64(missing)
	l.moves = int(math.Ceil(missing / max(1, total/float64(replicas))))
	l.transfers = int(math.Ceil(leaders))
	return l
}

// mark resets the counters and computes the minimum work.
func (w *World) mark() {
	w.counters.reset()
	w.minWork = w.computeMinWork()
	w.watch.mark()
}

// compare describes a difference between the driver's directory and the true state, or returns "".
func (w *World) compare() string {
	d := w.driving()
	if d == nil {
		return ""
	}
	known, from := 0, []byte(nil)
	for {
		page := d.List(&adminpb.ListRangesRequest{Start: from}).GetRanges()
		for _, info := range page {
			id := ids.RangeID(info.GetDescriptor_().GetRangeId())
			r := w.ranges[id]
			switch {
			case r == nil:
				return fmt.Sprintf("the directory has %v, which no longer exists", id)
			case r.desc.GetGeneration() != info.GetDescriptor_().GetGeneration():
				return fmt.Sprintf("the directory has range %d at generation %v, but its true generation is %d", id,
					info.GetDescriptor_().GetGeneration(), r.desc.GetGeneration())
			case r.leader != ids.NodeID(info.GetLeaderNode()):
				return fmt.Sprintf("the directory says that n%d leads %v, but the leader is %v",
					info.GetLeaderNode(), id, r.leader)
			}
			known++
		}
		if len(page) == 0 {
			break
		}
		from = page[len(page)-1].GetDescriptor_().GetEnd()
	}
	if known != len(w.ranges) {
		return fmt.Sprintf("the directory has %d of %d ranges", known, len(w.ranges))
	}
	return ""
}
