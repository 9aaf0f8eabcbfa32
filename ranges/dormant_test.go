package ranges

import (
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/internal/fullness"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// splitAll splits range 2 at ascending keys, and returns the right halves.
func (w *world) splitAll(keys ...string) (list []ids.RangeID) {
	last := ids.RangeID(2)
	for _, k := range keys {
		_, d := w.split(last, k)
		last = ids.RangeID(d.GetRangeId())
		w.leader(last)
		w.tick(3)
		list = append(list, last)
	}
	return list
}

// storedStats returns the statistics in a range's mark on node 1.
func (w *world) storedStats(id ids.RangeID) *metapb.RangeStats {
	w.t.Helper()
	if w.marksOf(id) != 3 {
		w.sleep(id)
	}
	return w.nodes[1].table.MarkOf(id).Decode().Stats
}

func TestLeastRecentlyUsedRangesSleepFirst(t *testing.T) {
	t.Parallel()
	w := withLimits(t, nil)
	all := append([]ids.RangeID{2}, w.splitAll("b", "c", "d")...)
	order := []int{2, 0, 3, 1}
	for _, i := range order {
		w.leader(all[i]).put(string(rune('a'+i)), "v")
		w.live(3)
	}
	for slept := range order {
		for _, n := range w.nodes[1:] {
			w.limits[n.id] = len(all) - slept // range 1 counts too
		}
		w.live(4)
		for at, i := range order {
			if got := w.marksOf(all[i]) == 3; got != (at <= slept) {
				t.Fatalf("with %d replicas too many, the range of use %d is dormant: %v", slept+1, at, got)
			}
		}
	}
}

func TestAFollowerAboveItsLimitAsksItsLeaderToSleep(t *testing.T) {
	t.Parallel()
	w := withLimits(t, nil)
	l := w.leader(2)
	l.put("k", "v")
	w.limits[l.id%3+1] = 1
	for range 10 { // the follower does not see these reads
		if w.live(1); l.get("k") != "v" || w.marksOf(2) != 0 || w.loads() != 0 {
			t.Fatal("a range slept although its leader serves reads")
		}
	}
	if w.live(10); w.marksOf(2) != 3 {
		t.Errorf("the idle range is dormant on %d nodes", w.marksOf(2))
	}
}

func TestDormantGarbageIsCollectedEarlyIfSpaceIsShort(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		shorten   func(w *world)
		collected bool
	}{
		"enough space":     {func(*world) {}, false},
		"nearly full disk": {func(w *world) { w.fill(fullness.Nearly, 2) }, true},
		"full prefix":      {func(w *world) { w.fillPrefix("k") }, true},
		"another prefix":   {func(w *world) { w.fillPrefix("x") }, false},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			w := withLimits(t, nil)
			id := w.splitAll("k", "l")[0]
			for i := range 5 {
				w.leader(id).put("k", fmt.Sprint(i))
			}
			w.sleep(id)
			c.shorten(w)
			w.live(int((fullGCWindow + 2*earlyScanEvery) / time.Second))
			if stats := w.storedStats(id); (stats.GarbageBytes == 0) != c.collected {
				t.Errorf("after %d loads the range has %v", w.loads(), stats)
			}
			if loads := w.loads(); c.collected && loads > 3 || !c.collected && loads > 0 {
				t.Errorf("%d replicas were loaded", loads)
			}
		})
	}
}

func (w *world) fillPrefix(prefix string) {
	for _, n := range w.nodes[1:] {
		n.table.SetQuotaStates([]*metapb.QuotaState{quotaState(prefix, 2, 1)})
	}
}

func TestEstimatesOfADormantRangeAreRecounted(t *testing.T) {
	t.Parallel()
	const window = 20 * time.Second
	w := withLimits(t, func(c *Config) { c.BlindAfter, c.GCWindow = 1, window })
	w.misestimate()
	if stats := w.storedStats(2); stats.Keys == 3 {
		t.Fatalf("the range slept with exact statistics: %v", stats)
	}
	w.live(int(window/time.Second) + 5)
	if stats := w.storedStats(2); stats.Keys != 3 || stats.GarbageBytes != 0 {
		t.Errorf("one GC window later the mark has %v", stats)
	}
}

func TestConsistencyCheckWakesADormantRangeOnce(t *testing.T) {
	t.Parallel()
	var led []Comparison
	w := withLimits(t, func(c *Config) {
		c.CheckEvery, c.Compare = 30*time.Second, func(x Comparison) { led = append(led, x) }
	})
	for len(led) == 0 { // after a check, the next one must wait
		w.leader(2).put("k", "old")
		w.live(1)
	}
	w.leader(2).put("k", "new")
	w.sleep(2)
	led = nil
	for range 60 {
		if w.live(1); len(led) > 0 {
			break
		}
	}
	if w.tick(2); len(led) != 1 || led[0].Range != 2 || len(w.held(&led[0])) != 3 {
		t.Fatalf("the checks are %+v", led)
	}
	if w.live(90); len(led) != 1 || w.loads() != 3 || w.marksOf(2) != 3 {
		t.Errorf("%d checks, %d loads, %d marks", len(led), w.loads(), w.marksOf(2))
	}
}

// survey returns the pages of a survey of all keys.
func (n *node) survey(limit int) (all []*adminpb.SurveyedReplica) {
	for from := []byte{kv.SystemPrefix}; from != nil; {
		start := from
		from = nil
		n.table.Survey(start, []byte{kv.EndPrefix}, limit,
			func(list []*adminpb.SurveyedReplica, next []byte) { all, from = append(all, list...), next })
		n.w.runUntilIdle()
	}
	return all
}

func TestSurveyAndLeaderlessLoadNothing(t *testing.T) {
	t.Parallel()
	w := withLimits(t, nil)
	user := append([]ids.RangeID{2}, w.splitAll("b", "c")...)
	w.sleep(user[2])
	w.live(3)
	n := w.nodes[1]
	check := func(when string, available bool) {
		t.Helper()
		var listed []ids.RangeID
		for _, r := range n.survey(2)[1:] {
			listed = append(listed, ids.RangeID(r.Copy.Range.Descriptor_.GetRangeId()))
			if r.Copy.Serves != available || r.Copy.Error != "" || r.LastIndex == 0 {
				t.Errorf("%s: the survey has %v", when, r)
			}
		}
		want := []ids.RangeID(nil)
		if !available {
			want = append([]ids.RangeID{1}, user...)
		}
		if got := n.table.Leaderless(nil, 10); !slices.Equal(got, want) || !slices.Equal(listed, user) {
			t.Errorf("%s: the leaderless ranges are %v, and the survey lists %v", when, got, listed)
		}
		if got := n.table.Leaderless(key("b"), 1); !available && !slices.Equal(got, user[1:2]) {
			t.Errorf("%s: the first leaderless range from b on is %v", when, got)
		}
	}
	check("with all nodes", true)
	w.nodes[2].crash()
	w.live(5)
	check("with a majority", true)
	w.nodes[3].crash()
	w.live(5)
	check("alone", false)
	if w.loads() != 0 {
		t.Errorf("%d replicas were loaded", w.loads())
	}
}

// A claim is kept for claimTTL after a snapshot was refused, although the overlap usually ends much
// sooner.
func TestAnOutdatedClaimLoadsNothing(t *testing.T) {
	t.Parallel()
	w := withLimits(t, nil)
	whole := w.descriptor(2)
	right := w.splitAll("m")[0]
	current := w.descriptor(right)
	w.sleep(right)
	w.sleep(2)
	n := w.nodes[1]
	n.table.HandleClaim(current, 2)
	n.table.HandleClaim(whole, 3)
	notices := n.table.DetectSplitBrain()
	if len(notices) != 1 || notices[0].Node != 3 || notices[0].Claim.GetRangeId() != uint64(right) {
		t.Errorf("the notices are %v", notices)
	}
	if w.loads() != 0 {
		t.Errorf("%d replicas were loaded", w.loads())
	}
}

func TestADormantRivalIsFoundAndHalted(t *testing.T) {
	t.Parallel()
	w := withLimits(t, nil)
	mine := w.descriptor(2)
	w.sleep(2)
	n := w.nodes[1]
	n.table.HandleClaim(&metapb.RangeDescriptor{
		RangeId: 77, Generation: mine.GetGeneration() + 1, Start: key("m"), End: mine.GetEnd(),
	}, 2)
	for range 2 * splitBrainTimeout / time.Second {
		n.table.DetectSplitBrain()
		w.live(1)
	}
	if len(n.divergences) == 0 {
		t.Errorf("no split brain was found after %d loads", w.loads())
	}
}

// Otherwise a read-only transaction in one range would run again after a concurrent write.
func TestADormantRangeChoosesAnExactSnapshot(t *testing.T) {
	t.Parallel()
	w := withLimits(t, nil)
	w.leader(2).put("k", "v")
	exact := kv.ExactIn(ids.Generation(w.descriptor(2).GetGeneration()))
	w.sleep(2)
	get := w.nodes[3].start(&kv.Request{Verb: kv.VerbGet, Key: key("k"), Flags: kv.FlagInstant})
	if w.live(3); !get.resp.Found || get.resp.Count != exact || w.loads() != 0 {
		t.Fatalf("got %+v after %d loads, want the count %x", get.resp, w.loads(), exact)
	}
	leader, _ := w.wakeWithout(2)
	if version := leader.put("k", "new"); version <= get.resp.Instant {
		t.Errorf("a write at %v follows a snapshot at %v", version, get.resp.Instant)
	}
}

func TestADormantRangeValidatesReadsWithoutAnElection(t *testing.T) {
	t.Parallel()
	w := withLimits(t, nil)
	before := w.leader(2).put("a", "v")
	written := w.leader(2).put("k", "v")
	w.sleep(2)
	refresh := func(n *node, since, at hlc.Timestamp) *kv.Response {
		call := n.start(&kv.Request{
			Verb: kv.VerbRefresh, Key: key("a"), Checks: []kv.Check{{Key: key("j"), End: key("l")}},
			ExpectedVersion: since, Timestamp: at,
		})
		w.live(3) // a replica that finds no leader holds the request for a while
		return call.resp
	}
	wantCode(t, refresh(w.nodes[3], before, 0), kv.CodeConflict)
	commit := hlc.New(w.wall+200, 0) // ahead of all clocks
	if resp := refresh(w.nodes[3], written, commit); resp.Code != kv.CodeOK || resp.ChecksRefreshed() != 1 {
		t.Errorf("got %+v", resp)
	}
	if w.loads() != 0 {
		t.Errorf("%d replicas were loaded", w.loads())
	}

	// A replica that has missed a write keeps its mark, but cannot vouch for the old value.
	leader, behind := w.wakeWithout(2)
	if version := leader.put("k", "new"); version <= commit {
		t.Errorf("a write at %v follows a refresh at %v", version, commit)
	}
	if resp := refresh(behind, written, commit); resp.Code == kv.CodeOK {
		t.Error("an obsolete mark has validated a read")
	}
}
