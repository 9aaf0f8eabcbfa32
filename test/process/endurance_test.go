package process

import (
	"cmp"
	"context"
	"flag"
	"fmt"
	"maps"
	"math/rand/v2"
	"os"
	"os/signal"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/internal/ctxtime"
	"github.com/flotilla-kv/flotilla/test/testcluster"
)

var (
	enduranceLength = flag.Duration("endurance", 0, "how long the endurance run lasts")
	enduranceSeed   = flag.Uint64("endurance.seed", 1, "determines the events of the endurance run")
	enduranceOut    = flag.String("endurance.out", "", "a new directory for its report, plot, logs and profiles")
)

const (
	enduringNodes  = 5
	enduringMemory = 1 << 30
	// settleTime extends a fault beyond the moment at which the cluster is healthy again, because
	// the clients' TCP connections may still be backing off.
	settleTime = 15 * time.Second
)

// endurance is a primary cluster, its backup and its standby, with the clients of several tenants.
// Only the test's goroutine starts and stops processes.
type endurance struct {
	t        *testing.T
	random   *rand.Rand
	network  *network
	timeline *timeline
	// out keeps the results. The data is in dir.
	out, dir string
	// previous and current are the directories of the two releases' binaries.
	previous, current string

	primary, standby *enduringSite
	agent, follower  *process
	generators       []*generator
	workloads        []workload
	running          runningProcesses

	setRoundTrip func(time.Duration) // of the primary's last machine
	encrypting   bool                // new nodes get a store key
}

// The endurance run starts a site on the previous release, upgrades it under load, turns on the new
// features, and then draws a fault or a routine operation every few minutes. It fails if a client
// finds wrong data, a process dies by itself, a request fails outside a fault, or a resource keeps
// growing.
//
// The seed determines the events, but not the timing of the processes.
func TestEnduranceFromThePreviousRelease(t *testing.T) {
	if *enduranceLength == 0 {
		t.Skip("SKIPPED without -endurance: make endurance runs this test")
	}
	// Without this, Ctrl-C would leave the namespaces, the cgroups and the data behind.
	interrupted, stop := signal.NotifyContext(t.Context(), os.Interrupt)
	defer stop()
	e := newEndurance(t)
	e.createSites()
	e.timeline = newTimeline(t)
	defer e.report()
	stopSampling := e.startSampling()
	defer stopSampling()
	stopLoad := e.startLoad()
	defer stopLoad()

	// The shortest pause exceeds the time by which a fault can excuse later failures.
	pause := min(max(*enduranceLength/60, sampleInterval+requestTimeout), 2*time.Minute)
	for event := range e.events() {
		if ctxtime.Sleep(interrupted, pause) != nil {
			t.Fatal("interrupted")
		}
		if e.checkCalm(); t.Failed() {
			return
		}
		if !event.required && e.timeline.now() >= *enduranceLength {
			break
		}
		e.perform(event)
	}
	e.verifyDormancy()
	stopSampling()
	stopLoad()
	e.verifyData()
	e.checkAllAlive()
}

func newEndurance(t *testing.T) *endurance {
	failIfSkipped(t, "the endurance run needs root, iproute2, and the git history")
	e := &endurance{
		t: t, random: rand.New(rand.NewPCG(*enduranceSeed, 0)), network: newNetwork(t, enduringNodes+1),
		dir: t.TempDir(), out: cmp.Or(*enduranceOut, t.ArtifactDir()),
		previous: releasedPrograms(t, previousRelease), workloads: newWorkloads(),
		running: runningProcesses{pids: map[*process]int{}},
	}
	e.setRoundTrip = e.network.delayLink(enduringNodes)
	var err error
	e.current, err = testcluster.BuildCurrent()
	e.must(err)
	e.must(os.MkdirAll(e.out, 0o755))
	return e
}

func (e *endurance) must(err error) {
	e.t.Helper()
	if err != nil {
		e.t.Fatal(err)
	}
}

func (e *endurance) certs() string  { return filepath.Join(e.dir, "certs") }
func (e *endurance) backup() string { return filepath.Join(e.dir, "backup") }

// perform runs an event, and waits until the cluster has recovered from it.
func (e *endurance) perform(event enduranceEvent) {
	defer e.timeline.beginEvent(event.name, event.kind)()
	event.run(e)
	e.primary.awaitRecovery()
	for _, m := range e.primary.members {
		m.inMaintenance.Store(false)
	}
	if event.kind.isFault() {
		time.Sleep(settleTime)
	}
}

// checkCalm fails the test unless all processes run and both sites are healthy.
func (e *endurance) checkCalm() {
	e.checkAllAlive()
	for _, s := range []*enduringSite{e.primary, e.standby} {
		if r := s.Flotilla("health"); r.Code != 0 {
			e.timeline.fail("flotilla health", e.timeline.now(), fmt.Errorf("%s%s", r.Stdout, r.Stderr))
		}
	}
}

// verifyData compares the primary with the clients' records. It then promotes the standby, which has
// seen nothing but the backup, and compares that too.
func (e *endurance) verifyData() {
	defer e.timeline.beginEvent("verify the data", routineOperation)()
	verify := func(s *enduringSite) {
		ctx, cancel := context.WithTimeout(e.t.Context(), 5*time.Minute)
		defer cancel()
		for _, w := range e.workloads {
			if w.verify == nil {
				continue
			}
			if err := w.verify(ctx, s.clientsOf(w.user)); err != nil {
				e.t.Errorf("%s on the %s: %v", w.name, s.name, err)
			}
		}
	}
	verify(e.primary)
	e.primary.runSlowly("verify-backup", "backup verify --cluster")
	e.standby.wantCode(0, "standby", "verify")
	e.expectExit(e.follower)
	e.standby.wantCode(0, "standby", "promote", "--from", strings.Join(e.primary.Endpoints(), ","))
	verify(e.standby)
}

// runningProcesses has the ID of every process that should be running. It is safe for concurrent use.
type runningProcesses struct {
	mu   sync.Mutex
	pids map[*process]int
}

func (r *runningProcesses) all() map[*process]int {
	r.mu.Lock()
	defer r.mu.Unlock()
	return maps.Clone(r.pids)
}

func (e *endurance) start(p *process) {
	p.Start()
	e.running.mu.Lock()
	defer e.running.mu.Unlock()
	e.running.pids[p] = p.Cmd.Process.Pid
}

// expectExit must precede whatever ends a process.
func (e *endurance) expectExit(p *process) {
	e.checkAlive(p)
	e.running.mu.Lock()
	defer e.running.mu.Unlock()
	delete(e.running.pids, p)
}

func (e *endurance) checkAllAlive() {
	for p := range e.running.all() {
		e.checkAlive(p)
	}
}

func (e *endurance) checkAlive(p *process) {
	if hasExited(p) {
		p.ShowLog()
		e.t.Fatalf("a process has ended by itself: see %s", p.LogPath)
	}
}

func (e *endurance) kill(p *process) {
	e.expectExit(p)
	p.Kill()
}

// restart stops a process gracefully, and starts it from the current release.
func (e *endurance) restart(p *process) {
	e.expectExit(p)
	if err := p.Stop(); err != nil {
		e.t.Fatalf("a graceful stop failed: %v: see %s", err, p.LogPath)
	}
	p.Executable = filepath.Join(e.current, filepath.Base(p.Executable))
	e.start(p)
}
