package sim

import (
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/internal/version"
	"github.com/flotilla-kv/flotilla/placement"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

const (
	// maxRangeReports limits the ranges per node report, as in package server.
	maxRangeReports = 8192
	// A node fetches idsBlock range IDs when it has fewer than idsLow.
	idsBlock = 1024
	idsLow   = 64
	// A node is read-only if less than 1/readOnlyBelow (2%) of its disk is free.
	readOnlyBelow = 50
	microsPerCore = 1e6
)

// node is one simulated node.
type node struct {
	id     ids.NodeID
	spec   NodeSpec
	labels []string // locality
	driver *placement.Driver

	up          bool
	incarnation uint64
	began       time.Duration // process start
	died        time.Duration // time of the last failure
	holds       map[ids.RangeID]bool
	leads       map[ids.RangeID]bool
	bytes       int64 // total size of its replicas

	ids, idsEnd ids.RangeID // range IDs reserved for splits

	full       bool // the next report is a full one
	part       uint32
	rest       []*metapb.RangeFact // remainder of the full report in progress
	dirty      map[ids.RangeID]bool
	nextReport time.Duration
	lastReport time.Duration
	commanded  time.Duration

	cpu      float64 // CPU demand in microseconds per second
	demand   float64 // demand accumulated in the current second; copied to cpu afterward
	sends    int     // snapshots in flight during this tick
	receives int
	received int64 // bytes in the current second
}

func newNode(id ids.NodeID, spec NodeSpec, now time.Duration) *node {
	n := &node{
		id: id, spec: spec, up: true, incarnation: 1, began: now, full: true,
		holds: make(map[ids.RangeID]bool), leads: make(map[ids.RangeID]bool),
		dirty: make(map[ids.RangeID]bool), lastReport: now - heartbeatEvery,
		// stagger the reports
		nextReport: now + time.Duration(id)*3*tick%reportEvery,
	}
	if spec.Region != "" {
		n.labels = append(n.labels, "region="+spec.Region)
	}
	if spec.Zone != "" {
		n.labels = append(n.labels, "zone="+spec.Zone)
	}
	return n
}

// describe returns the node's descriptor.
func (n *node) describe() *metapb.NodeDescriptor {
	return &metapb.NodeDescriptor{
		NodeId: uint64(n.id), StoreId: 1000 + uint64(n.id), Life: n.incarnation,
		Address: fmt.Sprintf("%v:7000", n.id), Locality: n.labels,
		NewestVersion: uint64(version.Newest),
	}
}

func (n *node) has(label string) bool { return slices.Contains(n.labels, label) }

// served returns the fraction of its demand that the node can serve.
func (n *node) served() float64 {
	if can := n.spec.Cores * microsPerCore; n.cpu > can {
		return can / n.cpu
	}
	return 1
}

// report sends n's changes or a heartbeat, and executes the commands in the reply.
func (w *World) report(n *node) {
	eager := w.now-n.commanded < heartbeatEvery // one command is often followed by another
	if len(n.dirty) == 0 && !n.full && !eager && w.now-n.lastReport < heartbeatEvery {
		return
	}
	n.lastReport = w.now
	d := w.driving()
	if d == nil {
		n.part, n.rest = 0, nil // earlier parts of a full report may have been lost
		return
	}
	msg := w.compose(n)
	reply := d.Report(w.now, msg)
	n.full = msg.More || reply.GetWantFull()
	if msg.More {
		n.part, n.rest = n.part+1, n.rest[len(msg.Facts):]
	} else {
		n.part, n.rest = 0, nil
	}
	for _, o := range reply.GetOrders() {
		n.commanded = w.now
		w.handleCommand(n, o)
	}
}

func (w *World) compose(n *node) *metapb.NodeReport {
	free := max(0, n.spec.Disk-n.bytes)
	msg := &metapb.NodeReport{
		Node: n.describe(), Full: n.full, Part: n.part,
		DiskBytes: uint64(n.spec.Disk), DiskFreeBytes: uint64(free), UsedBytes: uint64(n.bytes),
		Replicas: uint32(len(n.holds)), Leaders: uint32(len(n.leads)),
		ReadOnly: free < n.spec.Disk/readOnlyBelow, Version: "sim", QueuesSnapshots: true,
		UptimeSeconds: (w.now - n.began).Seconds(),
		CpuLoad:       min(n.cpu/microsPerCore, n.spec.Cores),
	}
	switch {
	case n.full && n.part == 0:
		clear(n.dirty) // an older range report must not follow the full report
		n.rest = w.rangeReports(n.leads)
		fallthrough
	case n.full:
		msg.Facts = n.rest[:min(maxRangeReports, len(n.rest))]
		msg.More = len(msg.Facts) < len(n.rest)
	default:
		msg.Facts = w.rangeReports(n.dirty)
		n.dirty = map[ids.RangeID]bool{} // a cleared map would stay as slow to iterate
	}
	return msg
}

func (w *World) rangeReports(set map[ids.RangeID]bool) []*metapb.RangeFact {
	reports := make([]*metapb.RangeFact, 0, len(set))
	for _, id := range slices.Sorted(maps.Keys(set)) {
		if r := w.ranges[id]; r != nil && r.leader != 0 {
			reports = append(reports, w.rangeReport(r))
		}
	}
	return reports
}

// rangeReport returns the leader's current report about r.
func (w *World) rangeReport(r *simRange) *metapb.RangeFact {
	f := &metapb.RangeFact{
		Descriptor_: r.desc, LeaderNode: uint64(r.leader), Term: r.term,
		Stats:           &metapb.RangeStats{Keys: r.bytes / kib, ValueBytes: r.bytes},
		WritesPerSecond: r.meter.writes, ReadsPerSecond: r.meter.reads,
		CpuMicrosPerSecond:  uint64(r.meter.cpu),
		WriteBytesPerSecond: uint64(r.meter.writeBytes),
		ReadBytesPerSecond:  uint64(r.meter.readBytes),
		HotBecause:          r.hotBecause,
	}
	r.notified, r.reportedBytes, r.reportedCaught = r.meter, r.bytes, r.learnersCaught()
	for _, p := range r.desc.GetReplicas() {
		switch {
		case !w.up(ids.NodeID(p.GetNodeId())):
			f.Silent = append(f.Silent, p.GetReplicaId())
		case p.GetRole() == roleLearner && r.caught[p.GetReplicaId()]:
			f.CaughtUp = append(f.CaughtUp, p.GetReplicaId())
		}
	}
	return f
}

// markDirty includes r in its leader's next report.
func (w *World) markDirty(r *simRange) {
	if n := w.node(r.leader); n != nil {
		n.dirty[r.id] = true
	}
}

// kill crashes a node, preserving its disk.
func (w *World) kill(n *node) {
	if !n.up {
		return
	}
	n.up, n.full, n.part, n.rest = false, true, 0, nil
	n.died, n.cpu = w.now, 0
	clear(n.dirty)
	for _, id := range slices.Sorted(maps.Keys(n.holds)) {
		// Ranges that it led, or that lost quorum, become leaderless.
		if r := w.ranges[id]; r.leader == n.id || r.leader != 0 && w.survives(r.desc, w.up) < 0 {
			w.vacate(r)
		}
	}
	n.driver.SetActive(false, w.now)
}

// start restarts a node from its disk.
func (w *World) start(n *node) {
	if n.up {
		return
	}
	n.up, n.began, n.full = true, w.now, true
	n.incarnation++
	n.driver = w.newDriver(n.id)
	n.nextReport, n.lastReport = w.now, w.now-heartbeatEvery
}

// flap repeatedly kills and restarts a node.
type flap struct {
	n        *node
	up, down time.Duration
	next     time.Duration
	until    time.Duration
}

// step advances the flap and reports whether it has ended, leaving the node up.
func (f *flap) step(w *World) (done bool) {
	switch {
	case w.now >= f.until:
		w.start(f.n)
		return true
	case w.now < f.next:
	case f.n.up:
		w.kill(f.n)
		f.next = w.now + f.down
	default:
		w.start(f.n)
		f.next = w.now + f.up
	}
	return false
}
