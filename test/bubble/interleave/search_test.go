package interleave

import (
	"context"
	"flag"
	"fmt"
	"math/rand/v2"
	"regexp"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/test/bubble"
	"github.com/flotilla-kv/flotilla/test/bubble/interleave/syncpoint"
	"github.com/flotilla-kv/flotilla/test/history"
	"github.com/flotilla-kv/flotilla/test/wait"
)

var (
	firstSeed = flag.Uint64("interleave.first", 1, "the first seed")
	seeds     = flag.Uint64("interleave.seeds", 6, "the number of seeds")
	length    = flag.Duration("interleave.length", 0, "then run further seeds until this much time has passed")
	bursts    = flag.Int("interleave.bursts", 60, "the number of bursts per seed")
	kinds     = flag.String("interleave.kinds", "", "run only gets, and the kinds of operation that match")
	points    = flag.String("interleave.points", "", "pause only at the points that match, in every burst")
	plain     = flag.Bool("interleave.plain", false, "use three nodes without faults, whatever the seed")
)

// violationPrefix begins the report of each violation.
const violationPrefix = "violation: "

func needPoints(t *testing.T) {
	if len(syncpoint.All()) == 0 {
		t.Skip(`this build is not instrumented: run "make interleave"`)
	}
}

func TestSearch(t *testing.T) {
	needPoints(t)
	pairs, began := allPairs(regexp.MustCompile(*kinds)), time.Now()
	if len(pairs) == 0 {
		t.Fatalf("no way to write matches -interleave.kinds=%s", *kinds)
	}
	seed, operations, pauses := *firstSeed, 0, 0
	for ; seed-*firstSeed < *seeds || time.Since(began) < *length; seed++ {
		if !t.Run(fmt.Sprint(seed), func(t *testing.T) {
			bubble.Run(t, func(t *testing.T, world *bubble.World) {
				w, s := runSeed(t, world, seed, pairs)
				operations, pauses = operations+len(w.native.Ops())+len(w.etcd.Ops()), pauses+len(s.pauses)
			})
		}) {
			t.Logf("to retry: make interleave FIRST=%d LENGTH=0s INTERLEAVE='-interleave.seeds=1 -count=20'", seed)
			if flag.Lookup("test.failfast").Value.String() == "true" {
				return
			}
		}
	}
	fmt.Printf("searched %d seeds, with %d operations and %d pauses\n", seed-*firstSeed, operations, pauses)
}

func runSeed(t *testing.T, world *bubble.World, seed uint64, pairs []pair) (*workload, *schedule) {
	r := rand.New(rand.NewPCG(seed, 1))
	setup := chooseSetup(r, seed)
	if *plain {
		setup = plainSetup()
	}
	t.Logf("%+v", setup)
	c := startCluster(world, setup, r)
	w := newWorkload(t, c)
	log := startChangeLog(t, c)
	var only *regexp.Regexp
	if *points != "" {
		only = regexp.MustCompile(*points)
	}
	s := newSchedule(only, setup.Stall, w.probe)
	defer s.disarm()
	if len(s.points) == 0 {
		t.Fatalf("no point matches -interleave.points=%s", *points)
	}

	ctx, stop := context.WithCancel(t.Context())
	defer stop()
	var helpers sync.WaitGroup
	if setup.Faults {
		helpers.Go(func() { c.injectFaults(ctx, rand.New(rand.NewPCG(seed, 2))) })
	}
	if setup.Crowded {
		for _, key := range setup.extraRanges() {
			helpers.Go(func() { w.keepBusy(ctx, key) })
		}
	}
	for i := range uint64(*bursts) {
		if s.arm(r); r.IntN(4) == 0 {
			c.changeLatencies(r)
		}
		w.runBurst(r, newBurst(r, pairs[(seed*uint64(*bursts)+i)%uint64(len(pairs))]))
		if r.IntN(8) == 0 { // so that ranges quiesce and sleep
			time.Sleep(time.Duration(r.Int64N(int64(600 * time.Millisecond))))
		}
	}
	s.disarm()
	stop()
	await(t, "the last fault", &helpers)
	time.Sleep(setup.Stall + 2*time.Second) // the last pauses end, and late requests arrive
	if c.checkNodes(t); len(s.pauses) == 0 {
		t.Error("no goroutine has paused")
	}
	for _, v := range w.check(log) {
		paused := s.between(v.From.Add(-10*time.Millisecond), v.To)
		lines := slices.Concat(v.Detail[:min(len(v.Detail), 12)], paused[:min(len(paused), 30)])
		t.Errorf("%s%s\n%s", violationPrefix, v.Summary, strings.Join(lines, "\n"))
	}
	return w, s
}

// check waits for all calls, and returns the first few violations in their histories.
func (w *workload) check(log *changeLog) []history.Violation {
	await(w.t, "the last calls", &w.background)
	changes := log.finish()
	dropSkippedLoads(w.native.Ops(), changes)
	found := history.Check(w.native.Ops(), nativeKeys, changes)
	wait.NoError(w.t, "the changes of the keyspace", func() (err error) {
		ctx, cancel := context.WithTimeout(w.t.Context(), wait.Timeout)
		defer cancel()
		changes, err = w.etcdChanges(ctx)
		return err
	})
	found = append(found, history.Check(w.etcd.Ops(), etcdKeys, changes)...)
	return found[:min(len(found), 3)]
}
