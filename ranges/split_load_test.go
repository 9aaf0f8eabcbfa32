package ranges

import (
	"bytes"
	"fmt"
	"math"
	"math/rand/v2"
	"runtime"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/internal/hlc/osclock"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/proto/metapb"
	"github.com/flotilla-kv/flotilla/ranges/splitkey"
)

// hotNode returns a node whose ranges become hot at 100 operations per second, with a thousand keys
// in range 2.
func hotNode(t *testing.T, tune func(*Config)) (*world, *node) {
	t.Helper()
	w := oneNode(t, func(c *Config) {
		c.LoadSplitOps = 100
		if tune != nil {
			tune(c)
		}
	})
	w.lease = leased
	n := w.nodes[1]
	calls := make([]*call, 1000)
	for i := range calls {
		calls[i] = n.start(n.putRequest(fmt.Sprintf("k%03d", i), "value"))
	}
	w.runUntilIdle()
	w.maintain(100) // the writes above do not count as load
	if list := n.ranges(); len(list) != 1 {
		t.Fatalf("%d ranges before the load", len(list))
	}
	return w, n
}

// ranges returns the ranges that hold user keys.
func (n *node) ranges() (list []*Replica) {
	for _, r := range n.table.byKey() {
		if r.id != 1 {
			list = append(list, r)
		}
	}
	return list
}

// until applies load second by second until a condition holds, and returns the number of seconds.
func (w *world) until(limit, requests int, request func(int), holds func() bool) int {
	w.t.Helper()
	for second := range limit {
		if holds() {
			return second
		}
		w.second(requests, request)
	}
	return limit
}

func (n *node) wantReason(r ids.RangeID, want string) {
	n.w.t.Helper()
	if len(n.ranges()) != 1 {
		n.w.t.Fatalf("there are %d ranges", len(n.ranges()))
	}
	if got := n.lastReport(r).GetHotBecause(); got != want {
		n.w.t.Errorf("reported reason for not splitting is %q, want %q", got, want)
	}
}

func TestAHotRangeIsSplitAtTheKeyThatHalvesItsLoad(t *testing.T) {
	t.Parallel()
	for _, verb := range []kv.Verb{kv.VerbGet, kv.VerbPut} {
		const seed = 1
		w, n := hotNode(t, nil)
		rng := rand.New(rand.NewPCG(seed, uint64(verb)))
		// A tenth of the requests are uniform, and the rest go to the last tenth of the keys. Half
		// of the load is left of k945, but half of the bytes are left of k500.
		request := func(int) {
			i := rng.IntN(1000)
			if rng.IntN(10) > 0 {
				i = 900 + rng.IntN(100)
			}
			if k := fmt.Sprintf("k%03d", i); verb == kv.VerbGet {
				n.getNow(k)
			} else {
				n.put(k, "newer")
			}
		}
		from := 0
		seconds := w.until(30, 300, request, func() bool {
			if len(n.ranges()) > 1 {
				return true
			}
			from = len(n.reports)
			return false
		})
		list := n.ranges()
		if len(list) != 2 {
			t.Fatalf("seed %d, verb %v: %d ranges after %d seconds", seed, verb, len(list), seconds)
		}
		at := strings.TrimPrefix(string(list[1].descriptor().GetStart()), string(key("")))
		if at < "k925" || at > "k965" || seconds < int(hotFor/time.Second) {
			t.Errorf("seed %d, verb %v: split at %q after %d seconds", seed, verb, at, seconds)
		}
		if n.table.LoadSplits() != 1 {
			t.Errorf("%d load splits are counted", n.table.LoadSplits())
		}
		// Each half is reported with half of the load before it has served any requests.
		w.tick(2)
		for _, r := range list {
			told := n.reportsOf(r.id, from)
			if len(told) == 0 {
				t.Fatalf("%v was not reported to placement", r.id)
			}
			f := told[len(told)-1]
			load := f.GetReadsPerSecond() + f.GetWritesPerSecond()
			all := 300 * (1 - math.Exp(-float64(seconds)/10))
			if !near(load, all/2, 0.15) {
				t.Errorf("seed %d, verb %v: %v begins with %.0f of %.0f operations a second",
					seed, verb, r.id, load, all)
			}
		}
		w.check()
	}
}

func TestScansArePagesThatCountWhereTheyBeginAndEnd(t *testing.T) {
	t.Parallel()
	const seed = 2
	w, n := hotNode(t, nil)
	rng := rand.New(rand.NewPCG(seed, 0))
	// Scan pages of ten keys, starting within the first hundred keys, with no end key.
	scan := func(int) {
		resp := n.do(&kv.Request{
			Verb: kv.VerbScan, Key: key(fmt.Sprintf("k%03d", rng.IntN(100))), End: key("z"),
			Limit: 10, Flags: kv.FlagKeysOnly * uint8(rng.IntN(2)),
		})
		wantCode(t, resp, kv.CodeOK)
	}
	w.until(30, 200, scan, func() bool { return len(n.ranges()) > 1 })
	list := n.ranges()
	if len(list) < 2 {
		t.Fatalf("seed %d: not split: %q", seed, n.lastReport(2).GetHotBecause())
	}
	at := strings.TrimPrefix(string(list[1].descriptor().GetStart()), string(key("")))
	if at < "k035" || at > "k075" {
		t.Errorf("seed %d: split at %q", seed, at)
	}
}

func TestSingleHotKeyIsReportedAndNotSplit(t *testing.T) {
	t.Parallel()
	w, n := hotNode(t, nil)
	rng := rand.New(rand.NewPCG(3, 0))
	for range 20 {
		w.second(300, func(int) {
			k := "k500"
			if rng.IntN(10) == 0 {
				k = fmt.Sprintf("k%03d", rng.IntN(1000))
			}
			n.getNow(k)
		})
	}
	n.wantReason(2, "one key gets 90 % of the load")
	w.maintain(30)
	n.wantReason(2, "") // the range is no longer hot
}

func TestMovingLoadIsReportedAndNotSplit(t *testing.T) {
	t.Parallel()
	w, n := hotNode(t, func(c *Config) { c.LoadSplitOps = 30 })
	next := 0
	for range 16 {
		w.second(60, func(int) {
			next++
			n.put(fmt.Sprintf("log%08d", next), "entry")
		})
	}
	n.wantReason(2, splitkey.ReasonSequential)
}

// Splitting does not reduce the rate of full-range scans: each half would receive all of them and
// be split again, indefinitely.
func TestScansOverEverythingAreNotSplitForTheirNumber(t *testing.T) {
	t.Parallel()
	w, n := hotNode(t, func(c *Config) { c.LoadSplitOps = 20 })
	for range 16 {
		w.second(40, func(int) {
			n.do(&kv.Request{Verb: kv.VerbScan, Key: key(""), End: key("z"), Flags: kv.FlagKeysOnly})
		})
	}
	n.wantReason(2, splitkey.ReasonStraddle)
}

// If the scans' CPU time makes the range hot, a split halves that time.
func TestScansOverEverythingAreSplitInTheMiddleForTheirTime(t *testing.T) {
	t.Parallel()
	w := newWorld(t, 1, func(c *Config) {
		c.CPU, c.LoadSplitOps = &fixedCPU{each: 2 * time.Millisecond}, -1
	})
	w.bootstrap()
	w.lease = leased
	n := w.nodes[1]
	for i := range 16 {
		n.put(fmt.Sprintf("k%02d", i), strings.Repeat("x", 100<<10))
	}
	w.maintain(100)
	scan := func(int) {
		n.do(&kv.Request{
			Verb: kv.VerbScan, Key: []byte{kv.UserPrefix}, End: []byte{kv.EndPrefix},
			Flags: kv.FlagKeysOnly,
		})
	}
	w.until(30, 100, scan, func() bool { return len(n.ranges()) > 1 })
	list := n.ranges()
	if len(list) != 2 || !bytes.Equal(list[1].descriptor().GetStart(), key("k08")) {
		t.Errorf("%d ranges, %q: %q", len(list), list[len(list)-1].descriptor().GetStart(),
			n.lastReport(2).GetHotBecause())
	}
}

// Every request takes milliseconds, as with a slow disk or a busy machine, but uses no CPU. A split
// would not make it faster.
func TestWaitingDoesNotMakeARangeHot(t *testing.T) {
	t.Parallel()
	w, n := hotNode(t, func(c *Config) { c.CPU, c.LoadSplitOps = &fixedCPU{}, -1 })
	n.table.cfg.Physical = &stepClock{world: w, step: 2 * time.Millisecond}
	for range 12 {
		w.second(130, func(i int) { n.getNow(fmt.Sprintf("k%03d", 7*i)) })
		w.second(10, func(i int) {
			n.put(fmt.Sprintf("k%03d", 100*i), "value")
			n.do(&kv.Request{Verb: kv.VerbScan, Key: key("k1"), End: key("k11")})
		})
	}
	if busy := n.table.replica(2).load.busy.Load(); busy != 0 || len(n.ranges()) != 1 {
		t.Errorf("%v of waiting counted as CPU time; %d ranges", time.Duration(busy), len(n.ranges()))
	}
}

func TestLoadSplitsKeepTheirDistance(t *testing.T) {
	t.Parallel()
	w, n := hotNode(t, func(c *Config) { c.LoadSplitOps = 50 })
	rng := rand.New(rand.NewPCG(4, 0))
	var at []int
	for second := range 60 {
		before := len(n.ranges())
		w.second(500, func(int) { n.getNow(fmt.Sprintf("k%03d", rng.IntN(1000))) })
		if now := len(n.ranges()); now > 2*before {
			t.Errorf("%d ranges became %d within a second", before, now)
		} else if now > before {
			at = append(at, second)
		}
	}
	// With 500 operations per second and a limit of about 50 per range, splitting takes four or
	// five rounds.
	if got := len(n.ranges()); got < 10 || got > 30 {
		t.Errorf("there are %d ranges", got)
	}
	if len(at) < 3 || at[1]-at[0] < int(loadSplitPause/time.Second) {
		t.Errorf("ranges were split in seconds %v", at)
	}
	for _, r := range n.ranges() {
		if load := r.load.current.Load().load().reads; load > 65 {
			t.Errorf("%v still has %.0f reads a second", r.id, load)
		}
	}
	// After that the number of ranges stays the same.
	was := len(n.ranges())
	for range 30 {
		w.second(500, func(int) { n.getNow(fmt.Sprintf("k%03d", rng.IntN(1000))) })
	}
	if now := len(n.ranges()); now > was+4 {
		t.Errorf("%d ranges became %d under the same load", was, now)
	}
	w.check()
}

func TestSplitsByLoadCanBeSwitchedOff(t *testing.T) {
	t.Parallel()
	w, n := hotNode(t, func(c *Config) { c.LoadSplitOps, c.LoadSplitCPU = -1, -1 })
	rng := rand.New(rand.NewPCG(5, 0))
	for range 20 {
		w.second(300, func(int) { n.getNow(fmt.Sprintf("k%03d", rng.IntN(1000))) })
	}
	n.wantReason(2, "")
	if r := n.table.replica(2); r.load.current.Load().heat.keys != nil {
		t.Error("keys are sampled")
	}
}

func TestLoadSplitsOnlyTheSessionsOffTheSystemRange(t *testing.T) {
	t.Parallel()
	w, n := hotNode(t, nil)
	for range 24 {
		w.second(300, func(i int) {
			n.start(&kv.Request{
				Verb: kv.VerbGet, Key: []byte{kv.SystemPrefix, byte(i), byte(i)},
			})
		})
	}
	if len(n.table.byKey()) != 3 || n.lastReport(1).GetHotBecause() != reasonSystemRange {
		t.Errorf("%d ranges, %v", len(n.table.byKey()), n.lastReport(1))
	}
}

func TestHotRangeWithoutIDIsReportedAndSplitLater(t *testing.T) {
	t.Parallel()
	ready, last := false, ids.RangeID(100)
	w, n := hotNode(t, func(c *Config) {
		c.NextRangeID = func() (ids.RangeID, bool) { last++; return last, ready }
	})
	rng := rand.New(rand.NewPCG(6, 0))
	read := func(int) { n.getNow(fmt.Sprintf("k%03d", rng.IntN(1000))) }
	for range 12 {
		w.second(300, read)
	}
	n.wantReason(2, reasonNoID)
	ready = true
	if s := w.until(25, 300, read, func() bool { return len(n.ranges()) > 1 }); s == 25 {
		t.Fatalf("not split: %q", n.lastReport(2).GetHotBecause())
	}
	w.maintain(1)
	if because := n.lastReport(2).GetHotBecause(); because != "" {
		t.Errorf("after the split %q", because)
	}
}

// leaping is a fast-advancing clock that is safe for concurrent use.
type leaping struct{ stepping }

func (c *leaping) Monotonic() time.Duration {
	return 20 * time.Millisecond * time.Duration(c.ms.Add(1))
}

// Many goroutines read, write and scan while maintenance samples the load, keys are recorded and
// ranges split. Intended for -race.
func TestLoadIsKeptAndSplitsHappenUnderManyGoroutines(t *testing.T) {
	t.Parallel()
	n := newTunedBusyNode(t, func(c *Config) {
		c.Physical, c.CPU, c.LoadSplitOps = &leaping{}, osclock.New(), 1
		c.OnReport = func(*metapb.RangeFact) {}
	})
	defer n.stop()
	var clients, background sync.WaitGroup
	var over atomic.Bool
	for c := range uint64(4) {
		clients.Go(func() {
			rng := rand.New(rand.NewPCG(c, 9))
			for i := uint64(0); !t.Failed() && n.table.LoadSplits() < 2; i++ {
				k := key(fmt.Sprintf("k%02d", rng.IntN(100)))
				req := &kv.Request{Verb: kv.VerbGet, Key: k}
				switch rng.IntN(8) {
				case 0:
					req = &kv.Request{Verb: kv.VerbPut, Key: k, Value: k, Identity: kv.Identity{
						Client: c + 1, Sequence: i, Floor: n.clock.Peek(),
					}}
				case 1:
					req = &kv.Request{Verb: kv.VerbScan, Key: k, End: append(k, 0), Limit: 10}
				}
				if r := n.do(req); r.Code != kv.CodeOK && r.Code != kv.CodeNotFound {
					t.Errorf("verb %v: code %v %s", req.Verb, r.Code, r.Message)
				}
			}
		})
	}
	background.Go(func() {
		for !over.Load() {
			n.table.Maintain()
			n.table.Reports()
			runtime.Gosched()
		}
	})
	clients.Wait()
	over.Store(true)
	background.Wait()
}
