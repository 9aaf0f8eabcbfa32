package sim

import (
	"fmt"
	"sort"
	"strings"
	"time"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// An idle cluster must quiesce within quiesceTimeout, and then send no Raft messages for
// quiescePeriod. The timeout allows for a replica check of every range, at one range per second.
const (
	quiescePeriod  = 3 * time.Second
	quiesceTimeout = 60 * time.Second
)

// effort returns the total number of ticks and sent messages across all Raft groups.
func (s *Sim) effort() (sum uint64) {
	for _, n := range s.machines {
		if n.host != nil {
			m := n.host.Metrics()
			sum += m.MessagesOut + m.Ticks
		}
	}
	return sum
}

// quiesce checks that an idle cluster quiesces: no group ticks, no Raft message is sent, every
// leader holds its lease, and all replicas have applied everything.
func (s *Sim) quiesce() bool {
	last, since := s.effort(), s.loop.now
	still := func() bool {
		if now := s.effort(); now != last {
			last, since = now, s.loop.now
		}
		return s.loop.now-since >= quiescePeriod
	}
	if !s.until(s.loop.now+quiesceTimeout, still) {
		return s.failed("groups are still active %s after the last request:\n%s\n%s",
			quiesceTimeout, s.busy(), s.describe())
	}
	if missing := s.withoutLease(nil); len(missing) > 0 {
		return s.failed("the cluster is quiescent, but no node holds the lease of %v:\n%s", missing, s.describe())
	}
	if err := s.checker.tiling(); err != nil {
		return s.failed("replicas differ in a quiescent cluster: %v", err)
	}
	return true
}

// busy describes the hosts' activity over one second.
func (s *Sim) busy() string {
	var b strings.Builder
	before := make([]string, len(s.machines))
	for i, n := range s.machines {
		before[i] = fmt.Sprintf("%+v", n.host.Metrics())
	}
	s.until(s.loop.now+time.Second, func() bool { return false })
	for i, n := range s.machines {
		fmt.Fprintf(&b, "%s before %s\n   after %+v\n", n, before[i], n.host.Metrics())
	}
	return b.String()
}

// voters returns each range's voting machines, according to the newest descriptors on serving
// nodes.
func (s *Sim) voters() map[ids.RangeID][]*node {
	newest := map[ids.RangeID]uint64{}
	voters := map[ids.RangeID][]*node{}
	for _, n := range s.machines {
		if !n.alive || n.table == nil {
			continue
		}
		for _, d := range n.descriptors() {
			id := ids.RangeID(d.RangeId)
			if at, ok := newest[id]; ok && at >= d.Generation {
				continue
			}
			newest[id] = d.Generation
			voters[id] = nil
			for _, r := range d.Replicas {
				if m := s.nodes[ids.NodeID(r.NodeId)]; r.Role == 0 && m != nil {
					voters[id] = append(voters[id], m)
				}
			}
		}
	}
	return voters
}

// withoutLease returns the sorted IDs of the ranges that have a quorum, but neither a leaseholder
// nor equal marks on all voters. The node gone, if set, is treated as down.
func (s *Sim) withoutLease(gone *node) (missing []ids.RangeID) {
	for id, voters := range s.voters() {
		live, held := 0, false
		for _, n := range voters {
			if n == gone {
				continue
			}
			live++
			if _, ok := n.holds(id); ok {
				held = true
			}
		}
		if live > len(voters)/2 && !held && !isDormant(id, voters) {
			missing = append(missing, id)
		}
	}
	sort.Slice(missing, func(i, j int) bool { return missing[i] < missing[j] })
	return missing
}

func (n *node) descriptors() (all []*metapb.RangeDescriptor) {
	for _, r := range n.replicas() {
		all = append(all, r.Descriptor)
	}
	return all
}
