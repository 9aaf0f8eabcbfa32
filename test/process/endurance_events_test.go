package process

import (
	"bytes"
	"context"
	"crypto/tls"
	"fmt"
	"iter"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/flotilla-kv/flotilla/test/testcluster"
	"github.com/flotilla-kv/flotilla/test/wait"
)

// eventKind says what clients may notice of an event.
type eventKind string

const (
	// routineOperation must fail no request.
	routineOperation eventKind = "operation"
	// minorityFault may fail requests, but every workload must continue within maxOutage.
	minorityFault eventKind = "fault"
	// slowLink is a minorityFault that may stop large values, which alone fill the link.
	slowLink eventKind = "slow link"
	// majorityFault may stop workloads until it ends.
	majorityFault eventKind = "fault of a majority"
)

func (k eventKind) isFault() bool { return k != routineOperation }

type enduranceEvent struct {
	name string
	kind eventKind
	run  func(*endurance)
	// A required event happens even if the run's time is over.
	required bool
}

func drawnEvents() []enduranceEvent {
	return []enduranceEvent{
		{name: "kill a node", kind: minorityFault, run: func(e *endurance) { e.killNodes(1) }},
		{name: "kill two nodes", kind: majorityFault, run: func(e *endurance) { e.killNodes(2) }},
		{name: "pause a node", kind: minorityFault, run: func(e *endurance) { e.pause(e.anyMember().process) }},
		{name: "cut off a node", kind: minorityFault, run: (*endurance).cutOffNode},
		{name: "partition two nodes from each other", kind: minorityFault, run: (*endurance).partNodes},
		{name: "slow down a link", kind: slowLink, run: (*endurance).slowDownLink},
		{name: "replace a lost node", kind: minorityFault, run: (*endurance).replaceLostNode},
		{name: "replace a running node", kind: routineOperation, run: (*endurance).replaceRunningNode},
		{name: "drain and restart a node", kind: routineOperation, run: (*endurance).drainAndRestart},
		{name: "renew all certificates", kind: routineOperation, run: (*endurance).renewCertificates},
		{name: "pause the backup agent", kind: routineOperation, run: func(e *endurance) { e.pause(e.agent) }},
		{name: "pause the standby process", kind: routineOperation, run: func(e *endurance) { e.pause(e.follower) }},
	}
}

// events yields the steps of the upgrade, with a fault while both releases run, and turns on the
// new features. It then yields all drawn events in a random order, again and again.
func (e *endurance) events() iter.Seq[enduranceEvent] {
	faults := slices.DeleteFunc(drawnEvents(), func(event enduranceEvent) bool {
		return !event.kind.isFault()
	})
	upgrade := func(members []*member) func(*endurance) {
		return func(*endurance) {
			for _, m := range members {
				m.Flags = append(m.Flags, fmt.Sprint("--max-loaded-replicas=", maxLoadedReplicas))
			}
			e.primary.restart(members...)
		}
	}
	next := []enduranceEvent{
		{name: "set quotas", kind: routineOperation, run: (*endurance).setQuotas},
		{name: "upgrade the standby and the agent", kind: routineOperation, run: (*endurance).upgradeStandbyAndAgent},
		{name: "upgrade two nodes", kind: routineOperation, run: upgrade(e.primary.members[:2])},
		faults[e.random.IntN(len(faults))],
		{name: "upgrade the other nodes", kind: routineOperation, run: upgrade(e.primary.members[2:])},
	}
	next = append(next, featureEvents()...)
	for i := range next {
		next[i].required = true
	}
	return func(yield func(enduranceEvent) bool) {
		for ; ; next = next[1:] {
			if len(next) == 0 {
				next = append(drawnEvents(), rotationEvent())
				e.random.Shuffle(len(next), func(i, j int) { next[i], next[j] = next[j], next[i] })
			}
			if !yield(next[0]) {
				return
			}
		}
	}
}

func (e *endurance) upgradeStandbyAndAgent() {
	e.primary.Bin, e.standby.Bin = e.current, e.current
	e.standby.restart(e.standby.members...)
	e.restart(e.follower)
	e.restart(e.agent)
}

// restart is the manual's rolling restart.
func (s *enduringSite) restart(members ...*member) {
	for _, m := range members {
		m.inMaintenance.Store(true)
		s.e.restart(m.process)
		s.awaitRecovery()
	}
}

func (e *endurance) setQuotas() {
	for _, user := range tenants() {
		e.primary.wantCode(0, "quota", "set", user+"/", "4GiB")
	}
}

func (e *endurance) anyMember() *member { return e.primary.members[e.random.IntN(enduringNodes)] }

// restartable returns random members. The first node is never among them: once encrypted, it runs
// to the end, so that no restart hides a leak.
func (e *endurance) restartable(count int) (chosen []*member) {
	for _, i := range e.random.Perm(enduringNodes - 1)[:count] {
		chosen = append(chosen, e.primary.members[1+i])
	}
	return chosen
}

// endure lets a fault last.
func (e *endurance) endure(subjects ...*process) {
	d := time.Duration(10+e.random.IntN(30)) * time.Second
	for _, p := range subjects {
		e.timeline.logf("  %s, for %v", strings.TrimSuffix(filepath.Base(p.LogPath), ".log"), d)
	}
	time.Sleep(d)
}

func (e *endurance) killNodes(count int) {
	var killed []*process
	for _, m := range e.restartable(count) {
		e.kill(m.process)
		killed = append(killed, m.process)
	}
	e.endure(killed...)
	for _, p := range killed {
		e.start(p)
	}
}

func (e *endurance) pause(p *process) {
	p.Signal(syscall.SIGSTOP)
	e.endure(p)
	p.Signal(syscall.SIGCONT)
}

func (e *endurance) cutOffNode() {
	m := e.anyMember()
	e.network.cutOff(m.ID)
	e.endure(m.process)
	e.network.joinAgain(m.ID)
}

func (e *endurance) partNodes() {
	order := e.random.Perm(enduringNodes)
	a, b := e.primary.members[order[0]], e.primary.members[order[1]]
	e.network.part(a.ID, b.ID)
	e.endure(a.process, b.process)
	e.network.rejoin(a.ID, b.ID)
}

// slowDownLink limits a machine to about the rate of the writes, with a queue of 200 ms.
func (e *endurance) slowDownLink() {
	m := e.anyMember()
	shape := func(action, settings string) {
		for space, device := range map[string]string{e.network.hub(): link(m.ID), e.network.of(m.ID): "eth0"} {
			args := strings.Fields(fmt.Sprintf("-n %s qdisc %s dev %s root %s", space, action, device, settings))
			if r := testcluster.Run(e.t, "", "tc", args...); r.Code != 0 {
				e.t.Fatalf("tc %v: %s", args, r.Stderr)
			}
		}
	}
	shape("add", "tbf rate 4mbit burst 16kb latency 200ms")
	e.endure(m.process)
	shape("del", "")
}

// startEmpty starts a new node in place of one that has ended, and waits until it has joined.
func (e *endurance) startEmpty(m *member) {
	old := nodeName(e.t, m.process)
	e.must(os.RemoveAll(m.Data))
	if e.encrypting {
		m.key = newStoreKey(e.t)
		useKeys(e.t, m.process, m.key)
	}
	e.start(m.process)
	wait.For(e.t, "a new node to join", func() bool { return nodeName(e.t, m.process) != old })
}

func (e *endurance) replaceLostNode() {
	m := e.restartable(1)[0]
	lost := nodeName(e.t, m.process)
	e.kill(m.process)
	e.endure(m.process)
	e.startEmpty(m)
	e.primary.wantCode(0, "nodes", "decommission", lost, "--no-wait")
}

func (e *endurance) replaceRunningNode() { e.replace(e.restartable(1)[0]) }

func (e *endurance) replace(m *member) {
	m.inMaintenance.Store(true)
	e.expectExit(m.process)
	cmd := m.Cmd
	e.primary.wantCode(0, "nodes", "decommission", nodeName(e.t, m.process), "--no-wait")
	if m.AwaitExit(recoveryTimeout); !cmd.ProcessState.Success() {
		e.t.Fatalf("a decommissioned node ended with %v: see %s", cmd.ProcessState, m.LogPath)
	}
	e.startEmpty(m)
}

func (e *endurance) drainAndRestart() {
	m := e.restartable(1)[0]
	m.inMaintenance.Store(true)
	e.primary.wantCode(0, "nodes", "drain", nodeName(e.t, m.process))
	e.restart(m.process)
	e.primary.eventually("nodes", "undrain", nodeName(e.t, m.process))
}

func (e *endurance) renewCertificates() {
	settings := e.tlsConfig(enduringAdmin)
	presented := func(m *member) []byte {
		ctx, cancel := context.WithTimeout(e.t.Context(), wait.Timeout)
		defer cancel()
		raw, err := dial(e.network.hub())(ctx, m.api)
		e.must(err)
		settings := settings.Clone()
		settings.ServerName = e.network.address(m.ID, "", "")
		conn := tls.Client(raw, settings)
		defer func() { _ = conn.Close() }()
		e.must(conn.HandshakeContext(ctx))
		return conn.ConnectionState().PeerCertificates[0].Raw
	}
	old := presented(e.primary.members[0])
	e.primary.wantCode(0, "cert", "renew")
	for _, m := range e.primary.members {
		e.primary.poll("the renewed certificate", func() error {
			if bytes.Equal(presented(m), old) {
				return fmt.Errorf("%s presents the old one", m.api)
			}
			return nil
		})
	}
}
