package placement

import (
	"bytes"
	"slices"
	"time"

	"github.com/tidwall/btree"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/placement/rules"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// cluster is the model that checkers and schedulers read: nodes, ranges, operators, rules and the
// current time. It changes only through its methods, which keep the derived counters and sets
// consistent.
type cluster struct {
	suspectAfter time.Duration
	deadAfter    time.Duration
	rangeSize    int64
	mergeBelow   int64 // combined size limit for merges; 0 disables them
	mergeAfter   time.Duration
	maxPeers     int           // 0 for no limit
	wall         func() int64  // wall clock in milliseconds; may be nil, see wallNow
	since        time.Duration // when this node became the driver
	now          time.Duration

	nodes           map[ids.NodeID]*node
	order           []ids.NodeID       // sorted node IDs, for deterministic iteration
	registered      int                // excludes decommissioned nodes
	registryVersion hlc.Timestamp      // highest version of any node record
	nextPhase       time.Duration      // no node changes phase before this time
	leaving         []ids.NodeID       // draining or decommissioning nodes, sorted
	held            []*metapb.ScanHold // cached result of scanHolds
	heldAt          time.Duration
	fullRequests    []fullRequest

	ruleSet         *rules.Set
	resolved        map[*rules.Rule]*resolvedRule
	topology        uint64 // incremented by node changes that affect rules
	resolvedAt      uint64 // value of topology when all rules were last resolved
	sweep           sweep
	peerGraphs      []*peerGraph
	layout          uint64 // incremented by changes of those graphs
	settings        *metapb.PlacementSettings
	settingsVersion hlc.Timestamp // version of the settings in range 1

	quotas        []*metapb.Quota
	quotasVersion hlc.Timestamp
	quotaBounds   [][]byte         // sorted
	expedited     [][]byte         // some of them; see expedite
	prefixes      []*trackedPrefix // in key order

	dir          *directory
	noAnomalies  *anomalies                   // empty and read-only
	ops          btree.Map[uint64, *operator] // running operators by ID
	opByRange    map[ids.RangeID]*operator
	lastOperator uint64 // most recently assigned ID
	history      history

	sets    btree.Map[uint64, *replicaSet] // by ID
	lastSet uint64                         // most recently assigned ID
	fewest  fewestVoters                   // cached for Driver.Quorums

	completeAt time.Duration // since when all ranges have had leaders, or never
	confirmed  bool          // see confirmDirectory

	// The ranges that need a change; see cluster_queue.go.
	repairQueue  *btree.BTreeG[repairItem]
	checkQueue   *btree.BTreeG[repairItem]
	awaitsSender btree.Map[ids.NodeID, *btree.BTreeG[repairItem]]

	timers    *btree.BTreeG[rangeTimer] // ranges to review at a given time
	mergeable *btree.BTreeG[rangeTimer] // small, cold ranges by earliest merge time

	leaderUnknown btree.Set[ids.RangeID]
	changing      btree.Set[ids.RangeID] // in a joint configuration or merging
	halted        btree.Set[ids.RangeID] // ranges with a halted replica
	under         int                    // number of under-replicated ranges
	tolerates     [maxTolerates + 1]int  // number of ranges, indexed by failures tolerated
	missing       int64                  // bytes that all repairs must copy
	movements     movements
	reviews       uint64 // total reviews of ranges and replica sets, a measure of work done
	checks        uint64 // total checks of queued ranges; likewise

	// Dormant ranges: those that can elect a leader, the others, and those of the others that no
	// majority has confirmed.
	dormant, stranded, doubtful int
	strandedSets                btree.Map[uint64, *replicaSet]
	presumptions                []presumption // oldest first

	unbalanced bool          // leader counts or nodes changed since the schedulers last ran
	balanceAt  time.Duration // time of the next unconditional balance check
	// offset at which scans of a node's ranges start; advances with each pass
	offset uint64
	sched  scheduling
}

// rangeTimer is a deadline associated with a range.
type rangeTimer struct {
	until time.Duration
	id    ids.RangeID
}

// need is the kind of change that a range needs, most urgent first.
type need uint8

const (
	needUrgent  need = iota // one more failure may lose quorum
	needRepair              // has too few live voters
	needCleanup             // has surplus replicas
	needLeave               // has replicas on decommissioning nodes
	needRule                // violates its rule or spans a rule boundary
	needNothing
)

// maxTolerates caps the tracked number of failures that a range tolerates.
const maxTolerates = 7

// health is the state derived from a range's replicas, rule and nodes.
type health struct {
	need       need
	under      bool
	leaderless bool
	changing   bool
	halted     bool
	missing    int64 // replicas that its repair must copy
	tolerates  uint8
	sleep      sleepHealth
}

func newCluster(cfg Config, now time.Duration) *cluster {
	c := &cluster{
		suspectAfter: cfg.SuspectAfter,
		deadAfter:    cfg.DeadAfter,
		rangeSize:    cfg.RangeSize,
		mergeBelow:   cfg.MergeBelow,
		mergeAfter:   cfg.MergeAfter,
		maxPeers:     cfg.MaxPeers,
		wall:         cfg.Wall,
		since:        now,
		now:          now,
		nodes:        make(map[ids.NodeID]*node),
		nextPhase:    now,
		opByRange:    make(map[ids.RangeID]*operator),
		dir:          newDirectory(),
		noAnomalies:  &anomalies{},
		settings:     &metapb.PlacementSettings{},
		unbalanced:   true,
		balanceAt:    never,
		completeAt:   never,
	}
	restOrder := func(a, b rangeTimer) bool {
		return a.until < b.until || a.until == b.until && a.id < b.id
	}
	alone := btree.Options{NoLocks: true}
	c.timers = btree.NewBTreeGOptions(restOrder, alone)
	c.mergeable = btree.NewBTreeGOptions(restOrder, alone)
	c.repairQueue, c.checkQueue = newRepairQueue(), newRepairQueue()
	c.setRules(rules.Default(cfg.ReplicationFactor))
	return c
}

// oddFloor returns the largest odd number up to n, at least 1.
func oddFloor(n int) int { return max(1, n-1+n%2) }

// applyReport merges a leader's range report into the directory. Descriptors are ordered by
// generation and everything else by term; neither goes backward. It evicts superseded ranges, and
// returns the range if anything changed, or nil.
func (c *cluster) applyReport(from ids.NodeID, f *metapb.RangeFact) *rangeState {
	d, term := f.GetDescriptor_(), ids.Term(f.GetTerm())
	if !wellFormed(d) {
		return nil
	}
	leader := ids.NodeID(f.GetLeaderNode())
	if leader == 0 {
		leader = from
	}
	r := c.dir.byID[ids.RangeID(d.GetRangeId())]
	if r == nil || ids.Generation(d.GetGeneration()) > r.generation() {
		placed := c.applyDescriptor(r, d)
		if placed == nil {
			return nil
		}
		r = placed
	} else if term < r.term || term == r.term && r.dormant { // its leader has since gone to sleep
		return nil
	}
	c.endSleep(r, r.desc)
	switch {
	case term < r.term: // the descriptor is newer but the term is older, so keep the known leader
	case term == r.term && r.leader != 0 && r.leader != leader:
		// A term has only one leader, so ignore a conflicting report.
	case ids.Generation(d.GetGeneration()) < r.generation():
		if term == r.term {
			return nil // the same leader has since sent a newer report
		}
		c.setLeader(r, leader, term) // the leader has not applied the latest descriptor yet
	default:
		c.setLeader(r, leader, term)
		c.observe(r, f)
	}
	c.review(r)
	return r
}

// applyDescriptor inserts d, which is newer than r's descriptor, unless it overlaps a range that is
// at least as new. r is nil for an unknown range.
func (c *cluster) applyDescriptor(r *rangeState, d *metapb.RangeDescriptor) *rangeState {
	if r != nil && bytes.Equal(r.desc.GetStart(), d.GetStart()) &&
		bytes.Equal(r.desc.GetEnd(), d.GetEnd()) {
		// Fast path: only the replicas changed, so nothing else can overlap.
		c.endSleep(r, d)
		c.weigh(r, -1)
		c.replaceDescriptor(r, c.dir.intern(d, r))
		c.weigh(r, +1)
		r.changedAt = c.now
		c.trackMergeCandidate(r)
		return r
	}
	victims, ok := c.dir.admit(d)
	if !ok {
		return nil
	}
	c.recordReshape(r, victims, d)
	for _, v := range victims {
		c.evict(v)
	}
	if r == nil {
		r = &rangeState{anomalies: c.noAnomalies, cooldownUntil: never, mergeAt: never}
	} else {
		c.endSleep(r, d)
		c.weigh(r, -1)
		c.hold(r, false)
		c.dir.remove(r)
		delete(c.sched.warmups, r.id()) // the old load does not apply to the new span
	}
	r.desc, r.changedAt = d, c.now
	c.dir.insert(r)
	c.hold(r, true)
	c.weigh(r, +1)
	c.assignRule(r)
	c.trackMergeCandidate(r)
	return r
}

// evict removes a range that a newer descriptor has superseded.
func (c *cluster) evict(r *rangeState) {
	s := r.set
	c.endSleep(r, nil)
	c.untrack(r)
	c.dropIfEmpty(s)
	c.setLeader(r, 0, r.term)
	c.weigh(r, -1)
	c.hold(r, false)
	c.dequeueMerge(r)
	r.countedIn.add(r.home, -r.counted)
	c.dir.remove(r)
}

// hold adds r to, or removes it from, the replica sets of its nodes.
func (c *cluster) hold(r *rangeState, holds bool) {
	for _, replica := range r.desc.GetReplicas() {
		n := c.node(ids.NodeID(replica.GetNodeId()))
		if c.setHolds(n, r, holds); holds {
			// after a split, a smaller range may be movable, so search the node again
			n.sched.noCandidatesUntil = never
		}
	}
}

// setHolds records whether a node has a replica of r.
func (c *cluster) setHolds(n *node, r *rangeState, holds bool) {
	was := n.awaitsReplacement()
	if holds {
		n.holds.Insert(r.id())
	} else {
		n.holds.Delete(r.id())
	}
	if was != n.awaitsReplacement() {
		c.topology++
	}
}

// replaceDescriptor replaces r's descriptor with one for the same span.
func (c *cluster) replaceDescriptor(r *rangeState, d *metapb.RangeDescriptor) {
	old := r.desc
	r.desc = d
	for _, p := range old.GetReplicas() {
		if n := ids.NodeID(p.GetNodeId()); d.ReplicaOn(uint64(n)) == nil {
			from := c.node(n)
			c.setHolds(from, r, false)
			from.marks.dropped = from.marks.dropped || from.phase < phaseLive
		}
	}
	for _, p := range d.GetReplicas() {
		if n := ids.NodeID(p.GetNodeId()); old.ReplicaOn(uint64(n)) == nil {
			c.setHolds(c.node(n), r, true)
		}
	}
}

// setLeader records r's leader; 0 means unknown.
func (c *cluster) setLeader(r *rangeState, leader ids.NodeID, term ids.Term) {
	r.term = term
	if r.leader == leader {
		return
	}
	c.weigh(r, -1)
	if r.leader != 0 {
		c.node(r.leader).leads.Delete(r.id())
	}
	if leader != 0 && !r.dormant {
		c.node(leader).leads.Insert(r.id())
	}
	r.leader = leader
	c.startWarmup(r)
	c.weigh(r, +1)
	if op := c.opByRange[r.id()]; op != nil {
		c.index(op)
	}
	c.unbalanced = true
}

func (c *cluster) observe(r *rangeState, f *metapb.RangeFact) {
	c.unbalanced = c.unbalanced || len(r.behind) != len(f.GetBehind()) ||
		!slices.Equal(r.silent, f.GetSilent())
	c.weigh(r, -1)
	r.stats, r.load = packStats(f.GetStats()), c.effectiveLoad(r, f)
	r.anomalies = c.anomaliesOf(r, f)
	c.weigh(r, +1)
	c.awaitHalted(r)
	c.trackMergeCandidate(r)
}

// anomaliesOf extracts the anomalies from a report about r.
func (c *cluster) anomaliesOf(r *rangeState, f *metapb.RangeFact) *anomalies {
	if len(f.GetCaughtUp())+len(f.GetSilent())+len(f.GetHalted())+len(f.GetBehind()) == 0 &&
		f.GetHotBecause() == "" && !f.GetReclaimable() {
		return c.noAnomalies
	}
	return &anomalies{
		caughtUp: f.GetCaughtUp(), silent: f.GetSilent(), silentAt: c.now,
		halted: c.noteHalted(r, f.GetHalted()), behind: f.GetBehind(),
		hotBecause: f.GetHotBecause(), reclaimable: f.GetReclaimable(),
	}
}

// dropUnreportedLeaders clears n as the leader of every range missing from its full report.
func (c *cluster) dropUnreportedLeaders(n *node, reported map[ids.RangeID]bool) {
	var lost []*rangeState
	n.leads.Scan(func(id ids.RangeID) bool {
		if !reported[id] {
			lost = append(lost, c.dir.byID[id])
		}
		return true
	})
	for _, r := range lost {
		c.setLeader(r, 0, r.term)
		c.review(r)
	}
}

// fireTimers reviews ranges whose cooldown has ended or whose halted replica now counts as lost.
func (c *cluster) fireTimers() {
	c.endPresumptions()
	for {
		first, ok := c.timers.Min()
		if !ok || first.until > c.now {
			return
		}
		c.timers.Delete(first)
		if r := c.dir.byID[first.id]; r != nil && (r.cooldownUntil <= c.now || len(r.halted) > 0) {
			c.review(r)
		}
	}
}

// hasNoLeader reports whether r has no known leader on a live node. A dormant range counts as
// having one if it can elect one.
func (c *cluster) hasNoLeader(r *rangeState) bool {
	if r.dormant {
		return !c.assessSleep(r).available
	}
	leader := c.nodes[r.leader]
	return leader == nil || leader.phase < phaseLive
}

// condition returns r's current health. It uses the cached value unless reviews are pending.
func (c *cluster) condition(r *rangeState) health {
	if c.sweep.behind() {
		return c.assess(r)
	}
	return r.set.health
}

// assess computes r's health without modifying r. It must use only those properties of r that
// setKey encodes.
func (c *cluster) assess(r *rangeState) health {
	var in, out half
	var room [maxVoters]rules.Labels
	voters := room[:0]
	dead, learners, leaves, misplaced := false, false, false, false
	for _, replica := range r.desc.GetReplicas() {
		n, is := c.nodes[ids.NodeID(replica.GetNodeId())], phaseDead
		if n != nil {
			is = c.phaseOf(r, n)
		}
		live := is >= phaseLive
		before, after := votes(replica.GetRole())
		behind := live && (r.lagOf(replica) > 0 || c.lacksMark(r, replica))
		in.add(after, live)
		out.add(before, live)
		in.behind += boolToInt(after && behind)
		out.behind += boolToInt(before && behind)
		learners = learners || replica.GetRole() == roleLearner
		if n == nil || !before && !after {
			continue
		}
		dead = dead || is == phaseDead
		leaves = leaves || n.membership == memberDecommissioning
		misplaced = misplaced || n.desc != nil && !r.rule.Allows(n.labels)
		if len(voters) < maxVoters {
			voters = append(voters, n.labels)
		}
	}
	h := health{
		need:       needNothing,
		leaderless: c.hasNoLeader(r),
		under:      min(in.live, out.live) < c.current(r.rule).goal(),
		changing:   r.changing(),
		halted:     len(r.haltedNodes()) > 0,
		tolerates:  uint8(min(in.tolerates(), out.tolerates(), maxTolerates)),
	}
	if r.dormant {
		h.sleep = c.assessSleep(r)
	}
	few := in.voters < r.rule.Replicas
	switch {
	case h.changing: // nothing to do: the leader completes the change itself
	case (dead || few) && h.tolerates == 0:
		h.need = needUrgent
	case dead || few:
		h.need = needRepair
	case in.voters > r.rule.Replicas, learners:
		h.need = needCleanup
	case leaves:
		h.need = needLeave
	case misplaced, r.straddles, r.rule.Collisions(voters) > r.rule.ideal:
		h.need = needRule
	}
	if dead || few || leaves || misplaced || h.need == needRule && !r.straddles {
		h.missing = int64(max(1, r.rule.goal()-in.live))
	}
	return h
}

// maxVoters is an upper bound on a range's voters: 7, plus 7 replacements.
const maxVoters = 16

// never is a sentinel that is earlier than any time passed to the driver.
const never = time.Duration(-1 << 62)

// farAway is a sentinel later than any real time.
const farAway = -never

const (
	roleVoter   = metapb.ReplicaRole_REPLICA_ROLE_VOTER
	roleLearner = metapb.ReplicaRole_REPLICA_ROLE_LEARNER
)

// votes reports whether a role votes in the outgoing and incoming halves of a configuration.
// Outside a joint configuration both are the same. Roles are always read from a complete descriptor
// rather than updated incrementally, so none can be lost.
func votes(role metapb.ReplicaRole) (outgoing, incoming bool) {
	switch role {
	case roleVoter:
		return true, true
	case metapb.ReplicaRole_REPLICA_ROLE_VOTER_INCOMING:
		return false, true
	case metapb.ReplicaRole_REPLICA_ROLE_VOTER_OUTGOING,
		metapb.ReplicaRole_REPLICA_ROLE_VOTER_DEMOTING:
		return true, false
	default:
		return false, false
	}
}

// half counts the voters in one half of a configuration. Those that are behind are also live.
type half struct{ voters, live, behind int }

func (h *half) add(votes, live bool) {
	if votes {
		h.voters++
		h.live += boolToInt(live)
	}
}

// tolerates returns how many more voters can fail without an interruption of writes.
func (h half) tolerates() int { return max(0, h.live-h.behind-(h.voters/2+1)) }

// lagging reports whether r has a learner that still needs entries or a snapshot.
func (r *rangeState) lagging() bool {
	return slices.ContainsFunc(r.desc.GetReplicas(), func(p *metapb.Replica) bool {
		return p.GetRole() == roleLearner && !slices.Contains(r.caughtUp, p.GetReplicaId())
	})
}

// changing reports whether r is in a joint configuration or a merge. Its leader then accepts no
// commands and completes the change on its own.
func (r *rangeState) changing() bool { return r.desc.IsJoint() || r.desc.GetMerge() != nil }
