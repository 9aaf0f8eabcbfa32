package dormant

import (
	"flag"
	"slices"
	"testing"

	"github.com/flotilla-kv/flotilla/test/testseed"
)

var large = flag.Bool("dormant.large", false, "also check the large bounds, which takes minutes")

// Sets of nodes.
const (
	n0 nodeSet = 1 << iota
	n1
	n2
	n3
)

// Sequences of configurations. The changes replace n2 with n3.
var (
	oneVoter      = []config{{voters: n0}}
	threeVoters   = []config{{voters: n0 | n1 | n2}}
	singleChanges = []config{threeVoters[0], {voters: n0 | n1 | n2 | n3}, {voters: n0 | n1 | n3}}
	jointChange   = []config{threeVoters[0], {n0 | n1 | n3, n0 | n1 | n2}, {voters: n0 | n1 | n3}}
	shrinking     = []config{threeVoters[0], {voters: n0 | n1}}
)

// With three voters, one peer completes a majority. Up to symmetry, the first leader is then the
// reader, the peer, or neither.
var (
	everyPair     = []reader{{0, n1}, {1, n0}, {1, n2}}
	leaderReads   = everyPair[:1]
	followerReads = everyPair[1:2]
	removedReads  = []reader{{2, n0}}
	addedReads    = []reader{{3, n1}}
	nobodyPolls   = []reader{{}}
)

// option changes the bounds that with starts from.
type option func(*bounds)

func configs(c []config) option { return func(b *bounds) { b.configs = c } }
func readers(r []reader) option { return func(b *bounds) { b.readers = r } }
func terms(n uint8) option      { return func(b *bounds) { b.terms = n } }
func writes(n uint8) option     { return func(b *bounds) { b.writes = n } }
func crashes(n uint8) option    { return func(b *bounds) { b.crashes = n } }
func crashOf(n nodeSet) option  { return func(b *bounds) { b.crashes, b.stable = 1, ^n } }
func awake(b *bounds)           { b.asleep = false }
func reads(b *bounds)           { b.reads = true }
func noWatch(b *bounds)         { b.watch = false }
func overflow(b *bounds)        { b.overflow, b.loads = true, 2 }
func partial(b *bounds)         { b.partialAppends = true }

func with(options ...option) bounds {
	b := bounds{
		configs: threeVoters, terms: 2, writes: 1, loads: 1, asleep: true,
		readers: leaderReads, watch: true,
	}
	for _, o := range options {
		o(&b)
	}
	return b
}

var searches = []struct {
	name   string
	large  bool
	bounds bounds
}{
	{"watch", false, with(awake, readers(everyPair))},
	{"read", false, with(reads, noWatch)},
	{"peer crashes", false, with(crashOf(n1))},
	{"one voter", false, with(awake, reads, configs(oneVoter), readers(nobodyPolls), crashes(1))},
	{"marks in single changes", false,
		with(awake, configs(singleChanges), readers(nobodyPolls), writes(0))},
	{"marks in a joint change", false,
		with(awake, configs(jointChange), readers(nobodyPolls), writes(0))},

	{"one crash", true, with(awake, reads, readers(everyPair), crashes(1))},
	{"two crashes", true, with(crashes(2))},
	{"overflow", true, with(overflow, reads, crashOf(n1))},
	{"three terms", true, with(terms(3), writes(2))},
	{"removed by a joint change", true, with(configs(jointChange), readers(removedReads))},
	{"removed by single changes", true, with(configs(singleChanges), readers(removedReads))},
	{"removed by one change", true, with(reads, configs(shrinking), readers(removedReads))},
	{"mark at the end of a joint change", true,
		with(awake, configs(jointChange[1:]), readers(addedReads))},
	{"mark at a single change", true, with(awake, configs(singleChanges[1:]), readers(addedReads))},
	{"four voters", true, with(configs(singleChanges[1:2]), readers([]reader{{0, n1 | n2}}))},
	{"marks and crashes in single changes", true,
		with(awake, configs(singleChanges), readers(nobodyPolls), writes(0), crashes(1), partial)},
	{"marks and crashes in a joint change", true,
		with(awake, configs(jointChange), readers(nobodyPolls), writes(0), crashes(1), partial)},
}

func TestExhaustiveSearch(t *testing.T) {
	for _, c := range searches {
		if !c.large || *large {
			t.Run(c.name, func(t *testing.T) { requireSafe(t, newModel(c.bounds, unmodified)) })
		}
	}
}

func requireSafe(t *testing.T, m *model) {
	t.Helper()
	r := m.search()
	t.Logf("%d states, coverage %+v", r.states, m.coverage)
	polls := m.readers[0].polled != 0
	switch {
	case r.violated != "":
		t.Fatal(m.format(r))
	case r.states >= maxStates:
		t.Fatal("the search is incomplete: lower the bounds")
	case polls && m.reads && m.coverage.reads == 0, polls && m.watch && m.coverage.positions == 0:
		t.Fatal("the search served no read or announced no position: raise the bounds")
	}
}

// mutations lists the deviations that violate a property, with bounds that suffice to show it.
var mutations = []struct {
	name     string
	mutation mutation
	want     property
	bounds   bounds
}{
	{"the read asks nobody", readAsksNobody, freshRead, with(reads, noWatch)},
	{"the peer does not advance its clock", peerKeepsClock, stableRead, with()},
	{"a restart keeps the cursor valid", cursorSurvivesRestart, stableRead, with(crashOf(n1))},
	{"loads are not logged", loadNotLogged, stableRead, with()},
	{"the mark survives on disk after a vote", markStaysOnDisk, noLaterLeader, with(crashOf(n1))},
	{"the read does not recheck its mark", noRecheck, stableRead,
		with(reads, noWatch, writes(0), configs(shrinking), readers(removedReads))},
	{"a follower does not compare its term", noticeIgnoresTerm, noLaterLeader, with()},
	{"a follower does not compare its log", noticeIgnoresLog, stableRead,
		with(awake, terms(1), readers(followerReads))},
	{"a follower does not compare its applied index", noticeIgnoresApplied, stableRead,
		with(awake, terms(1), readers(followerReads))},
	{"a late reply is accepted", lateReplyAccepted, stableRead, with()},
	{"the clock restarts below its bound", clockRestartsLow, stableRead, with(crashOf(n1))},

	{"a load is logged before the mark is dropped", loadLoggedFirst, stableRead, with()},
	{"a dropped log position causes no reset", overflowIgnored, stableRead, with(overflow)},
	{"a peer with a newer mark agrees", anyMarkAgrees, stableRead, with()},
	{"the read takes its timestamp from Peek", readUsesPeek, freshRead, with(reads, noWatch)},
	{"the read counts the bits of a dropped mark", bitsOutliveMark, stableRead,
		with(reads, noWatch)},
	{"a non-voter counts itself", nonVoterCounts, stableRead, with(readers(addedReads))},
	{"a leader sleeps in a joint configuration", sleepWhileJoint, noLaterLeader,
		with(awake, writes(0), configs(jointChange[:2]), readers(nobodyPolls))},
	{"a sole voter announces a position above its clock", positionAboveClock, stableRead,
		with(configs(oneVoter), readers(nobodyPolls))},
}

func TestMutationsAreRefuted(t *testing.T) {
	for _, c := range mutations {
		t.Run(c.name, func(t *testing.T) {
			m := newModel(c.bounds, c.mutation)
			r := m.search()
			if r.violated != c.want {
				t.Fatalf("found %q in %d states, want %q", r.violated, r.states, c.want)
			}
			t.Logf("after %d states: %s", r.states, m.format(r))
		})
	}
}

// A reply about an older mark may set the bit of a newer one. The peer was dormant in an earlier
// term when it answered, so it had cast no vote above the newer mark's term. It must load before it
// votes, and that load lies after the reply's cursor. The bit needs to mean nothing more.
//
// A violation would need two marks and a third leader, so the search has three terms.
func TestReplyAboutOlderMarkIsHarmless(t *testing.T) {
	t.Run("walks", func(t *testing.T) { requireSafeWalks(t, oldReplySetsBit, jointChange) })
	if *large {
		t.Run("search", func(t *testing.T) {
			requireSafe(t, newModel(with(terms(3), writes(2)), oldReplySetsBit))
		})
	}
}

const walkLength = 500

// walkBounds returns the largest bounds. After the given changes, n0 is replaced with n2.
func walkBounds(changes []config) bounds {
	const all = n0 | n1 | n2 | n3
	return bounds{
		configs: slices.Concat(changes, []config{{voters: all}, {voters: all &^ n0}}),
		terms:   maxTerm, writes: 10, loads: 40, crashes: 4,
		readers: []reader{{0, all &^ n0}, {1, all &^ n1}, {2, all &^ n2}, {3, all &^ n3}},
		reads:   true, watch: true, overflow: true, partialAppends: true, exactClocks: true,
	}
}

// walks runs up to count walks, and stops at the first violation.
func walks(t *testing.T, m *model, count int) result {
	rng, total := testseed.Source(t), 0
	var r result
	for i := 0; i < count && r.violated == ""; i++ {
		r = m.walk(rng, walkLength)
		total += r.states
	}
	t.Logf("%d steps, coverage %+v", total, m.coverage)
	return r
}

func requireSafeWalks(t *testing.T, mu mutation, changes []config) {
	t.Helper()
	m, count := newModel(walkBounds(changes), mu), 1000
	if *large {
		count = 50_000
	}
	if r := walks(t, m, count); r.violated != "" {
		t.Fatal(m.format(r))
	}
	if c := m.coverage; min(c.reads, c.positions, c.afterWake, c.afterChange, c.afterRestart) == 0 {
		t.Fatal("the walks miss a case: adjust their weights")
	}
}

func TestRandomWalks(t *testing.T) {
	t.Run("single changes", func(t *testing.T) { requireSafeWalks(t, unmodified, singleChanges) })
	t.Run("joint change", func(t *testing.T) { requireSafeWalks(t, unmodified, jointChange) })
}
