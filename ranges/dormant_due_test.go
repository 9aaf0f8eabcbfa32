package ranges

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/internal/dormant"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// pin makes each node seem to hold so many further replicas that cannot sleep.
func (w *world) pin(count int) {
	for _, n := range w.nodes[1:] {
		standIn := newReplica(n.table, 0, 0, &state{})
		for i := range count {
			n.table.mu.byID[ids.RangeID(1000+i)] = standIn
		}
		w.t.Cleanup(func() {
			for i := range count {
				delete(n.table.mu.byID, ids.RangeID(1000+i))
			}
		})
	}
}

// restartAll keeps the marks, which are written without a sync.
func (w *world) restartAll() {
	for _, n := range w.nodes[1:] {
		n.flush()
		n.crash()
	}
	for _, n := range w.nodes[1:] {
		n.restart()
	}
}

func TestBackgroundWorkContinuesOnANodeWithoutRoom(t *testing.T) {
	t.Parallel()
	w := withLimits(t, func(c *Config) { c.GCWindow = 10 * time.Second })
	list := w.splitAll("e", "w")
	expiring, named := list[0], list[1]
	w.leader(2).put("a", "old")
	w.leader(2).put("a", "new")
	w.leader(expiring).putTTL("e", "v", 20*time.Second)
	w.sleep(2)
	w.sleep(expiring)
	w.sleep(named)
	w.pin(1100)
	table := w.nodes[1].table
	if b := table.newDueBudget(); b.loads != dormant.SlowLoads {
		t.Fatalf("a step may load %d replicas", b.loads)
	}
	if table.Wake([]uint64{uint64(named)}); table.loaded(named) == nil {
		t.Error("the driver cannot wake a range")
	}
	w.live(45)
	if garbage, expired := w.storedStats(2), w.storedStats(expiring); garbage.Versions != 1 ||
		expired.Versions != 0 {
		t.Errorf("the ranges have %v and %v", garbage, expired)
	}
}

func TestARangeThatExpiresSoonSleepsOnlyIfMemoryIsShort(t *testing.T) {
	t.Parallel()
	w := withLimits(t, nil)
	w.leader(2).putExpiring("k", 3, func(i int) time.Duration { return time.Duration(20+5*i) * time.Second })
	w.limits = map[ids.NodeID]int{1: 0, 2: 0, 3: 0}
	if w.live(6); w.marksOf(2) != 0 {
		t.Fatal("the range sleeps although its node has room")
	}
	w.pin(minOverflow * expiryOverflow)
	if w.live(6); w.marksOf(2) != 3 {
		t.Fatal("the range does not sleep")
	}
	if w.live(20); w.storedStats(2).Tombstones != 3 || w.loads() > 3*3 {
		t.Errorf("after %d loads the range has %v", w.loads(), w.storedStats(2))
	}
}

func TestADormantKeyExpiresOnTimeWithoutTheLastLeader(t *testing.T) {
	t.Parallel()
	w := withLimits(t, func(c *Config) { c.GCWindow = 10 * time.Second })
	w.transfer(2, 1)
	expiry := w.leader(2).putTTL("k", "v", 25*time.Second).Wall() + 25_000
	w.sleep(2)
	w.nodes[1].crash()
	for w.wall < expiry {
		w.live(1)
	}
	if w.marksOf(2) != 0 {
		t.Error("the range is still dormant")
	}
}

func TestARestartAppliesChangedFlagsToDormantRanges(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		change           func(*Config)
		versions, ranges int
		loads            bool
	}{
		"no change":        {func(*Config) {}, 8, 1, false},
		"a shorter window": {func(c *Config) { c.GCWindow = 8 * time.Second }, 4, 1, true},
		"larger ranges":    {func(c *Config) { c.RangeSize = 1 << 30 }, 8, 1, false},
		"smaller ranges":   {func(c *Config) { c.RangeSize = 6000 }, 8, 2, true},
		"no split key":     {func(c *Config) { c.RangeSize = 100 }, 8, 4, true},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			w := withLimits(t, nil)
			for i := range 8 {
				w.leader(2).put(fmt.Sprint(i/2), strings.Repeat("v", 1000))
			}
			w.sleep(2)
			w.tune = c.change
			w.restartAll()
			w.live(25)
			marks, versions, loads := w.nodes[1].table.Marks(nil, -1), 0, w.loads()
			for _, m := range marks {
				versions += int(m.Decode().Stats.Versions)
			}
			if len(marks) != c.ranges || versions != c.versions || loads > 0 != c.loads {
				t.Errorf("%d dormant ranges have %d versions after %d loads", len(marks), versions, loads)
			}
			if w.live(10); w.loads() != loads {
				t.Error("the ranges are loaded again and again")
			}
		})
	}
}

func TestALongerWindowKeepsTheHistoryOfADormantRange(t *testing.T) {
	t.Parallel()
	w := withLimits(t, func(c *Config) { c.GCWindow = 10 * time.Second })
	w.leader(2).put("k", "old")
	w.leader(2).put("k", "new")
	w.sleep(2)
	w.tune = func(c *Config) { c.GCWindow = 40 * time.Second }
	w.restartAll()
	if w.live(30); w.storedStats(2).Versions != 2 || w.loads() > 3 {
		t.Errorf("after %d loads the range has %v", w.loads(), w.storedStats(2))
	}
	if w.live(35); w.storedStats(2).Versions != 1 {
		t.Errorf("after the longer window the range has %v", w.storedStats(2))
	}
}

func TestDormantGarbageIsCollectedSoonAfterItsScanEnds(t *testing.T) {
	t.Parallel()
	const window = 32
	w := withLimits(t, func(c *Config) { c.GCWindow = window * time.Second })
	hold := []*metapb.ScanHold{{Timestamp: uint64(w.leader(2).put("k", "old"))}}
	w.leader(2).put("k", "new")
	w.sleep(2)
	w.wall += window * 1000
	for range 10 {
		for _, n := range w.nodes[1:] {
			n.table.Protect(hold)
		}
		w.live(1)
	}
	if w.loads() > 0 {
		t.Error("the range was loaded although nothing can be collected")
	}
	if w.live(window * 2 / 3); w.storedStats(2).Versions != 1 {
		t.Errorf("the range has %v", w.storedStats(2))
	}
}

func TestMuchDormantGarbageDoesNotWaitForASecondWindow(t *testing.T) {
	t.Parallel()
	const window = 40
	w := withLimits(t, func(c *Config) { c.GCWindow = window * time.Second })
	w.leader(2).put("a", "old")
	w.leader(2).put("a", "new") // this sets the due time
	w.live(window / 4)
	w.leader(2).put("b", strings.Repeat("v", gcTriggerBytes))
	w.leader(2).put("b", "new")
	w.sleep(2)
	if w.live(window + window/4); w.storedStats(2).Versions != 2 {
		t.Errorf("the range has %v", w.storedStats(2))
	}
}

func TestLoadsDoNotMakeGarbageWaitForALaterCheckpoint(t *testing.T) {
	t.Parallel()
	for _, c := range []struct {
		loads     int
		sleepLate bool // only once the checkpoint has advanced
	}{{0, false}, {2, false}, {0, true}, {2, true}} {
		w := withLimits(t, func(c *Config) { c.GCWindow = 4 * time.Second })
		checkpoint := w.leader(2).put("k", "old")
		live := func(seconds int) {
			for range seconds {
				for _, n := range w.nodes[1:] {
					n.table.ProtectBackups(checkpoint)
				}
				w.live(1)
			}
		}
		live(1)
		w.leader(2).put("k", "new")
		live(2)
		next := w.nodes[1].stamp()
		live(12) // the loaded leader fails to collect
		none := map[ids.NodeID]int{1: 0, 2: 0, 3: 0}
		w.limits = none
		live(4)
		for range c.loads {
			w.nodes[1].table.Wake([]uint64{2})
			live(5)
		}
		if before := w.storedStats(2); before.Versions != 2 {
			t.Fatalf("during the hold the range has %v", before)
		}
		if c.sleepLate {
			w.limits = map[ids.NodeID]int{}
			w.nodes[1].table.Wake([]uint64{2})
			live(2)
			w.limits = none
		}
		checkpoint = next
		if live(12); w.storedStats(2).Versions != 1 {
			t.Errorf("%+v: after %d loads the range has %v", c, w.loads(), w.storedStats(2))
		}
	}
}
