package placement

import (
	"cmp"
	"encoding/binary"
	"fmt"
	"math"
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/placement/meta"
	"github.com/flotilla-kv/flotilla/placement/rules"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
)

// A preview is a dry run of new rules against every range. It runs only on request, in batches
// (slices) between which the driver does other work, so it may or may not see concurrent changes.
const (
	// maxExamples limits the example moves in a preview, and maxNamedCuts the split keys listed per
	// example.
	maxExamples  = 5
	maxNamedCuts = 3
	// previewSlice is the number of ranges per slice, which takes a few milliseconds.
	previewSlice = 4096
	// maxPreviews limits concurrent previews; further requests get ErrRetry. Identical requests
	// share one preview.
	maxPreviews = 4
	// maxMemo limits a preview's memoized results per rule.
	maxMemo = 1 << 16
)

// preview is one dry run in progress.
type preview struct {
	c       *cluster
	encoded string // the marshaled rules
	set     *rules.Set
	reply   *adminpb.SetRulesReply
	done    []func(*adminpb.SetRulesReply, error)

	nodes    []*node // nodes that may hold replicas, by ID
	byPlace  []*node
	places   map[ids.NodeID]place
	outlooks map[*rules.Rule]*outlook
	from     string // key at which the scan resumes
	work     int    // work done in this slice
}

// preview computes what set would move and passes a completed copy of reply to done. done is called
// once, possibly before preview returns.
func (d *Driver) preview(
	set *rules.Set, reply *adminpb.SetRulesReply, done func(*adminpb.SetRulesReply, error),
) {
	asked, err := marshal(reply.GetRules())
	if err != nil {
		done(nil, err)
		return
	}
	for _, p := range d.previews {
		if p.encoded == string(asked) {
			p.done = append(p.done, done)
			return
		}
	}
	if len(d.previews) >= maxPreviews {
		done(nil, fmt.Errorf("%w: %d other rule sets are being checked", meta.ErrRetry,
			len(d.previews)))
		return
	}
	p := newPreview(d.cluster, set, proto.CloneOf(reply))
	p.encoded, p.done = string(asked), append(p.done, done)
	d.previews = append(d.previews, p)
	d.continuePreview(p)
}

// continuePreview runs one slice of p and queues the next.
func (d *Driver) continuePreview(p *preview) {
	i := slices.Index(d.previews, p)
	switch {
	case i < 0: // the tenure has ended
	case p.slice():
		d.cfg.Later(func() { d.continuePreview(p) })
	default:
		d.previews = slices.Delete(d.previews, i, i+1)
		for _, done := range p.done {
			done(p.reply, nil)
		}
	}
}

// endPreviews fails the previews in progress at the end of a tenure.
func (d *Driver) endPreviews() {
	open := d.previews
	d.previews = nil
	for _, p := range open {
		for _, done := range p.done {
			done(nil, fmt.Errorf("%w: this node is no longer the placement driver", meta.ErrRetry))
		}
	}
}

func newPreview(c *cluster, set *rules.Set, reply *adminpb.SetRulesReply) *preview {
	p := &preview{c: c, set: set, reply: reply, places: make(map[ids.NodeID]place),
		outlooks: make(map[*rules.Rule]*outlook)}
	known := make(map[string]uint32)
	number := func(name string) uint32 {
		if _, ok := known[name]; !ok {
			known[name] = uint32(len(known))
		}
		return known[name]
	}
	inner := make(map[string]bool)
	for _, n := range c.nodes { // order-free: a set
		for i := range n.labels {
			inner[n.labels[:i].String()] = true
		}
	}
	for _, id := range c.order {
		n := c.nodes[id]
		parent, leaf := lineage(n.labels, inner)
		p.places[id] = place{number(parent), number(leaf)}
		if n.desc != nil && n.phase > phaseDead && n.membership == memberActive {
			p.nodes = append(p.nodes, n)
		}
	}
	p.byPlace = slices.Clone(p.nodes)
	p.sort(p.byPlace)
	return p
}

// sort orders nodes by locality.
func (p *preview) sort(nodes []*node) {
	slices.SortStableFunc(nodes, func(a, b *node) int {
		x, y := p.places[a.id], p.places[b.id]
		return cmp.Or(cmp.Compare(x.parent, y.parent), cmp.Compare(x.leaf, y.leaf))
	})
}

// slice processes the next batch of ranges and reports whether more remain.
func (p *preview) slice() (more bool) {
	p.work = 0
	p.c.dir.byStart.Ascend(p.from, func(start string, r *rangeState) bool {
		if p.work >= previewSlice {
			p.from, more = start, true
			return false
		}
		p.visit(r)
		return true
	})
	return more
}

// part is the effect of a rule set on a range, or on one piece of a range that will be split.
type part struct {
	rule  *rules.Rule
	start []byte
	// replicas to create, because existing ones are misplaced, missing or not diverse enough
	moves   int
	spare   int  // surplus replicas
	wrong   int  // replicas on nodes that the rule excludes
	removed int  // replicas removed without replacement
	leader  bool // leadership would move
}

func (a part) idle() bool { return a.moves == 0 && a.spare == 0 && a.wrong == 0 && !a.leader }

// visit adds the effect of the rules on r to the reply. A range that spans rule boundaries is
// evaluated piece by piece. The distribution of its data is unknown, so the pieces count as equally
// large.
func (p *preview) visit(r *rangeState) {
	start := r.desc.GetStart()
	bounds := p.set.Bounds(start, r.desc.GetEnd())
	p.work += 1 + len(bounds)
	bytes := uint64(max(0, r.load.bytes)) / uint64(len(bounds)+1)
	var room [1]part
	busy := room[:0]
	for i := -1; i < len(bounds); i++ {
		if i >= 0 {
			start = bounds[i]
		}
		a := p.evaluate(r, p.set.Of(start))
		if a.idle() {
			continue
		}
		a.start = start
		busy = append(busy, a)
		p.reply.ReplicasToMove += uint64(a.moves)
		p.reply.BytesToMove += uint64(a.moves) * bytes
		p.reply.ReplicasToRemove += uint64(a.removed)
		p.reply.BytesToRemove += uint64(a.removed) * bytes
		if a.leader {
			p.reply.LeadersToMove++
		}
	}
	if len(busy) == 0 && len(bounds) == 0 {
		return
	}
	p.reply.RangesAffected++
	if len(bounds) > 0 {
		p.reply.RangesToSplit++
	}
	if len(p.reply.Examples) < maxExamples {
		p.reply.Examples = append(p.reply.Examples, p.example(r, bounds, busy))
	}
}

// evaluate compares r's replicas with a rule.
func (p *preview) evaluate(r *rangeState, rule *rules.Rule) part {
	a := part{rule: rule}
	o := p.outlook(rule)
	var room [maxVoters]*node
	held, best := room[:0], len(rule.Leaders)
	for _, x := range r.desc.GetReplicas() {
		n := p.c.nodes[ids.NodeID(x.GetNodeId())]
		if _, votes := votes(x.GetRole()); !votes {
			continue
		}
		if !rule.Allows(n.labels) {
			a.wrong++
			continue
		}
		held, best = append(held, n), min(best, rule.Preference(n.labels))
	}
	a.spare = max(0, len(held)-rule.Replicas)
	a.moves = max(0, rule.Replicas-len(held))
	a.removed = max(0, len(held)+a.wrong-rule.Replicas)
	if a.moves == 0 && a.spare == 0 {
		a.moves = p.tooNear(rule, o, held)
	}
	if a.moves > 0 { // a new replica may land on a preferred node
		best = min(best, o.best)
	}
	if lead := p.c.nodes[r.leader]; lead != nil && !r.dormant {
		a.leader = !rule.Allows(lead.labels) || best < rule.Preference(lead.labels)
	}
	return a
}

// example describes what would happen to one range.
func (p *preview) example(r *rangeState, bounds [][]byte, parts []part) string {
	if len(bounds) == 0 {
		return fmt.Sprintf("%v under rule %s: %s", r.id(), parts[0].rule.Name, p.describePart(r, parts[0]))
	}
	var cuts []string
	for _, at := range bounds[:min(len(bounds), maxNamedCuts)] {
		cuts = append(cuts, fmt.Sprintf("%s (rule %s)", formatKey(at), p.set.Of(at).Name))
	}
	if more := len(bounds) - len(cuts); more > 0 {
		cuts = append(cuts, fmt.Sprintf("%d more keys", more))
	}
	text := fmt.Sprintf("%v is split at %s", r.id(), strings.Join(cuts, ", "))
	for _, a := range parts[:min(len(parts), maxNamedCuts)] {
		text += fmt.Sprintf("; its part from %s under rule %s: %s", formatKey(a.start),
			a.rule.Name, p.describePart(r, a))
	}
	return text
}

// describePart describes the changes to one part of a range.
func (p *preview) describePart(r *rangeState, a part) string {
	var all []string
	for _, x := range r.desc.GetReplicas() {
		n := p.c.nodes[ids.NodeID(x.GetNodeId())]
		if _, votes := votes(x.GetRole()); votes && !a.rule.Allows(n.labels) {
			all = append(all, fmt.Sprintf("leaves %v: %s", n.id, a.rule.Why(n.labels)))
		}
	}
	if n := a.moves - a.wrong; n > 0 {
		all = append(all, count(n, "replica")+" to add or move for diversity")
	}
	if a.spare > 0 {
		all = append(all, count(a.spare, "replica")+" fewer")
	}
	if a.leader {
		all = append(all, "a new leader")
	}
	return strings.Join(all, ", ")
}

// place identifies a node's locality by two numeric IDs. Nodes that differ only in their smallest
// tier share a parent; nodes with equal localities share a leaf.
type place struct{ parent, leaf uint32 }

// lineage returns the parent and leaf names for a locality; see place. A locality that is a prefix
// of another node's locality gets its own parent, because its smallest tier affects its proximity
// to that node.
func lineage(l rules.Labels, inner map[string]bool) (parent, leaf string) {
	leaf = l.String()
	if inner[leaf] || len(l) == 0 {
		return leaf + " itself", leaf
	}
	last := len(l) - 1
	return l[:last].String() + " by " + l[last].Key, leaf
}

// outlook caches the best placement that the current nodes allow for a rule.
type outlook struct {
	ideal int            // lowest achievable collision score
	best  int            // best leader preference among allowed nodes
	reps  []rules.Labels // representative localities; see tooNear
	memo  map[string]int // results of tooNear
}

func (p *preview) outlook(rule *rules.Rule) *outlook {
	if o := p.outlooks[rule]; o != nil {
		return o
	}
	o := &outlook{best: len(rule.Leaders), memo: make(map[string]int)}
	var usable []rules.Labels
	seen, in := map[uint32]bool{}, map[uint32]int{}
	for _, n := range p.nodes {
		if rule.Allows(n.labels) {
			usable = append(usable, n.labels)
			o.best = min(o.best, rule.Preference(n.labels))
		}
	}
	for _, n := range p.byPlace {
		if !rule.Allows(n.labels) {
			continue
		}
		if at := p.places[n.id]; !seen[at.leaf] && in[at.parent] <= rule.Replicas {
			seen[at.leaf] = true
			in[at.parent]++
			o.reps = append(o.reps, n.labels)
		}
	}
	o.ideal = idealOf(rule, usable)
	p.outlooks[rule] = o
	return o
}

// tooNear returns how many replicas must move to reach the best achievable diversity. It finds out
// by repeatedly applying the best single move, and reorders nodes as a side effect.
//
// Unused nodes with the same parent are interchangeable, so it is enough to try rule.Replicas+1
// nodes per parent. The result depends only on the nodes' parents and on which nodes share a leaf,
// so these form the memoization key.
func (p *preview) tooNear(rule *rules.Rule, o *outlook, nodes []*node) (moves int) {
	if o.ideal == math.MaxInt {
		return 0
	}
	var room [maxVoters]rules.Labels
	held := room[:0]
	for _, n := range nodes {
		held = append(held, n.labels)
	}
	if rule.Collisions(held) <= o.ideal {
		return 0
	}
	p.sort(nodes) // sort into a canonical order, because ties go to the first move found
	for i, n := range nodes {
		held[i] = n.labels
	}
	key := p.family(nodes)
	if moves, known := o.memo[key]; known {
		return moves
	}
	for rule.Collisions(held) > o.ideal && moves < len(held) {
		at, to := o.farther(rule, held)
		p.work += len(held)*len(o.reps)/16 + 1
		if at < 0 {
			break
		}
		held[at] = to
		moves++
	}
	if len(o.memo) < maxMemo {
		o.memo[key] = moves
	}
	return moves
}

// farther returns the single move that improves diversity most. at is -1 if no move does.
func (o *outlook) farther(rule *rules.Rule, held []rules.Labels) (at int, to rules.Labels) {
	at = -1
	best := 0
	for i := range held {
		rest := slices.Delete(slices.Clone(held), i, i+1)
		now := rule.Adds(rest, held[i])
		for _, n := range o.reps {
			if gain := now - rule.Adds(rest, n); gain > best {
				at, to, best = i, n, gain
			}
		}
	}
	return at, to
}

// family returns tooNear's memoization key for sorted nodes.
func (p *preview) family(nodes []*node) string {
	var key []byte
	var last place
	for i, n := range nodes {
		x, same := p.places[n.id], byte(0)
		if i > 0 && x == last {
			same = 1
		}
		last = x
		key = append(binary.BigEndian.AppendUint32(key, x.parent), same)
	}
	return string(key)
}
