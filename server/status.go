package server

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/flotilla-kv/flotilla/internal/ctxtime"
	"github.com/flotilla-kv/flotilla/internal/finding"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/metapb"
	"github.com/flotilla-kv/flotilla/server/admin"
	"github.com/flotilla-kv/flotilla/server/internal/alarm"
)

func (n *node) localStatus() *adminpb.StatusReply {
	replicas, leaders := n.table.Counts()
	reply := &adminpb.StatusReply{
		ClusterId: n.cluster, AnsweredBy: uint64(n.self), Ready: n.ready.Load(),
		ReplicationFactor: uint32(n.cfg.ReplicationFactor),
		ClusterVersion:    uint64(n.store.Identity().Version()),
		Contests:          n.openDivergences(),
		Nodes: []*adminpb.NodeStatus{{
			Node: n.s.descriptor(n.self), Live: true,
			Replicas: uint32(replicas), Leaders: uint32(leaders),
			DiskBytes: n.diskTotal.Load(), DiskFreeBytes: n.diskFree.Load(),
			ReadOnly: n.store.ReadOnly(), Version: n.cfg.Version,
			UptimeSeconds: time.Since(n.s.began).Seconds(), Standing: n.state(),
			DiskStalled:  n.store.SyncStalled(diskStall),
			SyncSeconds:  n.syncTime.load().Seconds(),
			AwakeSeconds: n.Awake().Seconds(), Dormancy: n.table.Dormancy(),
		}},
	}
	if err := n.reporter.rollout.Err(); err != nil {
		reply.Nodes[0].RolloutWait = err.Error()
	}
	add := func(kind finding.Kind, text string) {
		finding.Add(reply, finding.Entry{Kind: kind, Text: text})
	}
	if !reply.Ready {
		add(finding.Transition, admin.ProblemStarting)
	}
	for _, text := range n.supersededProblems() {
		add(finding.Alarm, text)
	}
	for peer, at := range n.oldPeers.Range {
		if time.Since(at.(time.Time)) < oldPeerMemory {
			add(finding.Alarm, fmt.Sprintf("cannot replicate with %v, whose release is too old: upgrade %[1]v", peer))
		}
	}
	if words := n.otherCluster.Load(); words != nil {
		add(finding.SplitBrain, *words)
	}
	if n.store.OutOfSpace() {
		add(finding.DiskFull, admin.ProblemDiskFull)
	}
	if n.store.OutOfFiles() {
		add(finding.Alarm, "has too many open files: raise its open file limit")
	}
	n.s.addAlarms(reply)
	return reply
}

// LocalStatus implements admin.Node.
func (n *node) LocalStatus(withSupport bool) *adminpb.StatusReply {
	reply := n.localStatus()
	if withSupport {
		reply.Nodes[0].Support = n.supportStatus()
	}
	return reply
}

// addAlarms adds this node's alarms to its local status. Problems are also listed as findings.
func (s *Server) addAlarms(reply *adminpb.StatusReply) {
	self := reply.GetNodes()[0]
	for _, a := range s.alarms.Active() {
		self.Alarms = append(self.Alarms, &adminpb.Alarm{
			Name: a.Name, Text: a.Text, Problem: a.Severity == alarm.Problem,
			ShedsLeaders: a.ShedLeaders, Late: a.Late, Others: a.Others, Command: a.Command,
		})
		if a.Severity == alarm.Problem {
			finding.Add(reply, finding.Entry{Kind: finding.OfAlarm(a.Name, true), Text: a.Text})
		}
	}
}

const (
	// awakeEvery is how often the node records that it is running.
	awakeEvery = 250 * time.Millisecond
	// pauseThreshold is the gap between two records that counts as a process pause.
	pauseThreshold = time.Second
)

// awake measures how long this process has run without a pause. Just after a pause, missing contact
// with other nodes does not indicate a network fault.
type awake struct {
	mu          sync.Mutex
	since, last time.Time
}

// observe records that the process is running, and returns the time since its last pause.
func (a *awake) observe(now time.Time) time.Duration {
	a.mu.Lock()
	defer a.mu.Unlock()
	if a.last.IsZero() || now.Sub(a.last) > pauseThreshold {
		a.since = now
	}
	a.last = now
	return max(now.Sub(a.since), time.Millisecond) // 0 would mean unknown
}

// Awake implements admin.Node.
func (n *node) Awake() time.Duration { return n.awake.observe(time.Now()) }

// Ready implements admin.Node.
func (n *node) Ready() bool { return n.ready.Load() }

func (n *node) trackPauses(ctx context.Context) error {
	return ctxtime.Every(ctx, awakeEvery, func() { n.awake.observe(time.Now()) })
}

// openDivergences returns the divergences that still need an administrator's decision.
func (n *node) openDivergences() []*metapb.Contest {
	return slices.DeleteFunc(n.table.Diverged(), func(m *metapb.Contest) bool {
		return n.table.Superseded(ids.RangeID(m.GetRangeId()))
	})
}

// supersededProblems describes the local replicas that a recovery did not choose.
func (n *node) supersededProblems() (words []string) {
	for _, m := range n.table.Diverged() {
		if n.table.Superseded(ids.RangeID(m.GetRangeId())) {
			words = append(words, fmt.Sprintf("keeps a replica of r%d that was not chosen in a recovery: \"flotilla ranges diverged r%[1]d\" shows how to save its newer data and remove it", m.GetRangeId()))
		}
	}
	return words[:min(len(words), admin.MaxDivergencesListed)]
}
