package process

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"path/filepath"
	"strings"
	"sync"
	"syscall"
	"time"

	"github.com/flotilla-kv/flotilla/internal/ctxtime"
	"github.com/flotilla-kv/flotilla/loadtest"
	"github.com/flotilla-kv/flotilla/test/wait"
)

const (
	// requestTimeout is the default of the command line, the load generator and the public API.
	requestTimeout = 10 * time.Second

	accountPrefix, enduringAccounts = "pay/bank", 1000
	recordPrefix, enduringRecords   = "ads/user", 20_000
)

// generator is a process of flotilla-loadtest.
type generator struct {
	*process
	name  string
	began time.Duration
}

// startLoad starts the load generators and the workloads. stop may be called repeatedly.
func (e *endurance) startLoad() (stop func()) {
	e.startGenerators()
	stepping, stopSteps := context.WithCancel(e.t.Context())
	watching, stopWatches := context.WithCancel(e.t.Context())
	var steps, watches sync.WaitGroup
	web := e.httpClient(enduringAdmin, e.network.hub())
	for _, m := range e.primary.members {
		watches.Go(func() { e.checkHealth(watching, web, m) })
	}
	for _, w := range e.workloads {
		c := e.primary.clientsOf(w.user)
		if w.step != nil {
			steps.Go(func() { e.repeat(stepping, w, c) })
		}
		if w.ring != nil {
			watches.Go(func() { e.keepWatching(watching, w, c) })
		}
	}
	return func() {
		if stepping.Err() != nil {
			return
		}
		defer watches.Wait()
		defer stopWatches()
		stopSteps()
		steps.Wait()
		for _, w := range e.workloads {
			if w.ring != nil && !e.t.Failed() {
				wait.For(e.t, "the watch of "+w.name, w.ring.caughtUp)
			}
		}
		stopWatches()
		for _, g := range e.generators {
			e.stopGenerator(g)
		}
	}
}

func (e *endurance) repeat(running context.Context, w workload, c *tenantClients) {
	for tick := time.Tick(w.interval); running.Err() == nil; <-tick {
		// The last step completes, so that its outcome is known.
		ctx, cancel := context.WithTimeout(context.WithoutCancel(running), requestTimeout)
		began := e.timeline.now()
		err := w.step(ctx, c)
		cancel()
		if err == nil {
			e.timeline.succeed(w.name, began)
		} else if e.timeline.fail(w.name, began, err); errors.Is(err, loadtest.ErrWrongData) {
			return
		}
	}
}

func (e *endurance) keepWatching(running context.Context, w workload, c *tenantClients) {
	for {
		err := w.ring.follow(running, w.via(c))
		if err != nil && (running.Err() == nil || errors.Is(err, loadtest.ErrWrongData)) {
			began := e.timeline.now()
			if errors.Is(err, errSilentWatch) {
				began -= watchSilence
			}
			e.timeline.fail(w.name+", watch", began, err)
		}
		if ctxtime.Sleep(running, 100*time.Millisecond) != nil {
			return
		}
	}
}

func (e *endurance) startGenerators() {
	records := fmt.Sprintf(" --key-prefix %s --records %d", recordPrefix, enduringRecords)
	accounts := fmt.Sprintf(" --key-prefix %s --accounts %d", accountPrefix, enduringAccounts)
	idle := fmt.Sprintf(" --key-prefix %s --records %d", idlePrefix, 10*idleRanges)
	for _, create := range []string{
		"load --bulk" + records, "run bank --ops 1 --ranges 6" + accounts,
		fmt.Sprint("presplit --ranges ", idleRanges, idle), "load" + idle,
	} {
		args := strings.Fields(create + " --endpoints " + e.primary.Endpoints()[0])
		if r := e.primary.Run("", "flotilla-loadtest", args...); r.Code != 0 {
			e.t.Fatalf("%s: %s", create, r.Stderr)
		}
	}
	for _, g := range []struct{ name, user, release, args string }{
		// A hot account gets a transfer every five seconds. With the distant node as its leader, it
		// can commit about one a second, and a load near that limit queues until requests time out.
		{"transfers", "pay", e.current, "bank --rate 20 --hot 50 --ranges 0" + accounts},
		// An application that nobody upgrades.
		{"reads and updates", "ads", e.previous, "ycsb-b --rate 100" + records},
		{"idle ranges", "ads", e.current, "ycsb-a --rate 4 --distribution uniform" + idle},
		{"100 watchers", "ads", e.current, "watch --rate 5 --watchers 100 --key-prefix ads/watched"},
	} {
		args := fmt.Sprintf("run %s --duration 10000h --report-every %v -o json", g.args, sampleInterval)
		p := e.primary.spawn(g.user, strings.Fields(g.args)[0], filepath.Join(g.release, "flotilla-loadtest"), args)
		e.generators = append(e.generators, &generator{p, g.name, e.timeline.now()})
	}
}

// stopGenerator interrupts a generator, which then makes its last checks, and records its reports.
func (e *endurance) stopGenerator(g *generator) {
	cmd := g.Cmd
	e.expectExit(g.process)
	g.Signal(syscall.SIGINT)
	reported := false
	for line := range strings.Lines(g.AwaitExit(wait.Timeout)) {
		var s loadtest.Second
		if json.Unmarshal([]byte(line), &s) != nil || s.Type != "second" {
			continue
		}
		reported = true
		at := g.began + time.Duration(s.Elapsed*float64(time.Second))
		name := g.name + ", " + s.Operation
		if s.PerSecond > 0 {
			e.timeline.add(latencyMetric, name, at, s.P99)
			e.timeline.countSuccesses(name, int(s.PerSecond*sampleInterval.Seconds()))
		}
		// The signal above ends the operations in flight.
		if failed := s.Errors - s.ErrorKinds["interrupted"]; failed > 0 {
			began := at - sampleInterval - requestTimeout
			e.timeline.record(failedRequests{name, began, at, int(failed), fmt.Sprint(s.ErrorKinds)})
		}
		if s.Missing > 0 {
			e.t.Errorf("%s: %d reads found nothing at %v", name, s.Missing, at)
		}
	}
	if !reported {
		e.t.Errorf("%s reported no interval: see %s", g.name, g.LogPath)
	}
	if !cmd.ProcessState.Success() {
		e.t.Errorf("%s ended with %v: see %s", g.name, cmd.ProcessState, g.LogPath)
	}
}
