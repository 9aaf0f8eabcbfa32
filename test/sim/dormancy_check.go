package sim

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/cockroachdb/pebble/v2"
	"google.golang.org/protobuf/proto"

	"github.com/flotilla-kv/flotilla/internal/dormant"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/ids"
	clusterversion "github.com/flotilla-kv/flotilla/internal/version"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/proto/metapb"
	"github.com/flotilla-kv/flotilla/store"
	"github.com/flotilla-kv/flotilla/store/keys"
	"github.com/flotilla-kv/flotilla/store/mvcc"
)

const (
	// obsoleteTimeout is how long a driver may take an obsolete mark for an available range. Only
	// the new leader reports the change, and a fault may cut it off from the driver for 12 s.
	obsoleteTimeout = 20 * time.Second
	// restTimeout is how long the ranges of an idle cluster may take to finish their work and fall
	// asleep: a cold key expires, and its tombstone is collected up to two GC windows later.
	restTimeout = maxColdTTL + 4*gcWindow
)

// elected records a range's new leader, and checks the marks that it supersedes.
func (z *dormancy) elected(id ids.RangeID, term ids.Term) {
	if z.on {
		z.terms[id] = max(z.terms[id], term)
		z.checkMajority(id)
	}
}

// checkMajority verifies that no majority of a mark's voters holds it after a later election.
func (z *dormancy) checkMajority(id ids.RangeID) {
	holders := map[ids.Term]int{}
	for _, n := range z.sim.machines {
		if n.table == nil {
			continue
		}
		m := n.table.MarkOf(id)
		if m == "" || m.Header().Term >= z.terms[id] {
			continue
		}
		c := m.Decode()
		if holders[c.Term]++; 2*holders[c.Term] > len(c.Descriptor.Replicas) {
			z.sim.fail("%s has had a leader in term %d, but a majority holds its mark of term %d",
				id, z.terms[id], c.Term)
		}
	}
}

// checkMark verifies that a replica's mark on disk describes its other records, and that it is the
// mark in memory. It may outlast that one until the loaded replica's group starts.
func (z *dormancy) checkMark(n *node, r *store.ReplicaState) {
	if !z.on {
		return
	}
	id := rangeOf(r.Descriptor)
	stored, held := dormant.Mark(n.record(id, keys.RangeMark)), n.table.MarkOf(id)
	// The truncated state begins with the index.
	truncated, _ := binary.Uvarint(n.record(id, keys.RangeTruncated))
	if truncated < r.Applied.Index && !n.store.Identity().Allows(clusterversion.DormantLogs) {
		if stored != "" {
			z.sim.fail("%s has stored a mark of %s beside log entries before the upgrade", n, id)
		}
		stored = held // see multiraft/sleep_log.go
	}
	if truncated < r.Applied.Index && n.upgraded && stored == "" {
		stored = held // the replica may have been dormant since before the upgrade
	}
	if held != "" && held != stored {
		z.sim.fail("%s has a mark of %s in memory that is not on its disk", n, id)
	}
	if stored == "" {
		return
	}
	z.checkMajority(id)
	c := stored.Decode()
	// The hard state begins with the term.
	voted, _ := binary.Uvarint(n.record(id, keys.RangeHardState))
	if uint64(c.Index) != r.Applied.Index || uint64(c.Term) != r.Applied.Term ||
		uint64(c.Term) != voted || uint64(c.Threshold) != r.Applied.GcThreshold ||
		!proto.Equal(c.Descriptor, r.Descriptor) ||
		c.Stats.Versions != r.Applied.Stats.GetVersions() {
		z.sim.fail("the mark of %s on %s is %+v %s, but the replica is in term %d and has applied %v %s",
			id, n, c.Header, describe(c.Descriptor), voted, r.Applied, describe(r.Descriptor))
	}
	if r.Applied.Stats.GetIntents() != 0 {
		z.sim.fail("%s is dormant on %s although it has a lock", id, n)
	}
}

// record returns one of a replica's records, or nil.
func (n *node) record(id ids.RangeID, kind byte) []byte {
	v, closer, err := n.store.State().DB().Get(keys.Range(id, kind))
	if err == nil {
		v = bytes.Clone(v)
		err = closer.Close()
	}
	if err != nil && !errors.Is(err, pebble.ErrNotFound) {
		n.sim.fail("read a record of %s on %s: %v", id, n, err)
	}
	return v
}

// obsoleteRange is a superseded descriptor that a driver lists as dormant and available.
type obsoleteRange struct {
	driver process
	version
}

// checkDriver verifies that no driver counts on an obsolete mark for long.
func (z *dormancy) checkDriver() {
	s := z.sim
	if !z.on {
		return
	}
	since := map[obsoleteRange]time.Duration{}
	for _, n := range s.machines {
		if n.paused || n.driver == nil || !n.driver.Active() {
			continue
		}
		for _, r := range n.driver.List(&adminpb.ListRangesRequest{}).Ranges {
			d := r.Descriptor_
			current := d.Generation >= s.checker.tiles.highest[rangeOf(d)]
			if !r.Dormant || r.LeaderNode == 0 || current {
				continue
			}
			k := obsoleteRange{n.process(), version{rangeOf(d), d.Generation}}
			at, ok := z.obsolete[k]
			if !ok {
				at = s.loop.now
			}
			if since[k] = at; s.loop.now-at > obsoleteTimeout {
				s.fail("the driver on %s has counted the obsolete r%d %s as dormant and available for %s",
					n, d.RangeId, describe(d), obsoleteTimeout)
			}
		}
	}
	z.obsolete = since
}

// isDormant reports whether all voters of a range hold equal marks.
func isDormant(id ids.RangeID, voters []*node) bool {
	var first dormant.Header
	for i, n := range voters {
		if n.table == nil || n.table.MarkOf(id) == "" {
			return false
		}
		h := n.table.MarkOf(id).Header()
		if h.Newest = 0; i == 0 { // each node takes that field from its own clock
			first = h
		} else if h != first {
			return false
		}
	}
	return true
}

// rest waits until an idle cluster has no work left in dormant ranges, and is within its limits.
func (z *dormancy) rest() bool {
	s := z.sim
	if !z.on {
		return true
	}
	var err error
	began := s.loop.now
	for end := s.loop.now + placementTimeout + restTimeout; s.err == nil; {
		if err = errors.Join(z.checkLimits(), z.checkCollected(), z.checkStatus()); err == nil {
			return true
		} else if s.loop.now >= min(end, max(began, z.commandAt)+restTimeout) {
			break
		}
		s.until(s.loop.now+time.Second, func() bool { return false })
	}
	return s.failed("the cluster has been idle for %s: %v\n%s", restTimeout, err, s.describe())
}

// checkLimits returns an error if a node above its limit has a loaded replica that could sleep.
// The record of an aborted transaction outlasts a run, and keeps its range loaded.
func (z *dormancy) checkLimits() error {
	for _, n := range z.sim.machines {
		counts := n.table.Dormancy()
		for _, r := range n.replicas() {
			d := r.Descriptor
			if counts.Loaded > counts.Limit && d.Start[0] == kv.UserPrefix &&
				r.Applied.Stats.GetIntents() == 0 && n.table.MarkOf(rangeOf(d)) == "" {
				return fmt.Errorf("%s has %d loaded replicas and a limit of %d, but r%d is loaded",
					n, counts.Loaded, counts.Limit, d.RangeId)
			}
		}
	}
	return nil
}

// isHeld reports whether there is a mark whose garbage collection and recount wait for a backup.
// The agents end before the final checks, so that is for good.
func (n *node) isHeld(m dormant.Mark) bool {
	hold := n.table.ProtectedForBackups()
	return m != "" && hold != 0 && m.Header().GCDue > hold.Wall()
}

// checkCollected returns an error if a cold key with a TTL remains, or if a dormant range has
// garbage.
func (z *dormancy) checkCollected() error {
	for _, n := range z.sim.machines {
		for _, m := range n.marks() {
			if c := m.Decode(); mvcc.StatsFromProto(c.Stats).MayHaveGarbage() && !n.isHeld(m) {
				return fmt.Errorf("%s is dormant on %s with garbage: %+v %v", c.Range, n, c.Header, c.Stats)
			}
		}
		all, _, err := mvcc.Changes(n.store.State().DB(), coldKey(0), coldKey(coldRanges), 0,
			hlc.MaxTimestamp, 1<<30)
		if err != nil {
			return err
		}
		replaced := map[string]bool{}
		for _, c := range slices.Backward(all) {
			if c.Expiry != 0 && !replaced[string(c.Key)] {
				return fmt.Errorf("%s has not deleted %q, which expires at %d", n, c.Key, c.Expiry)
			}
			replaced[string(c.Key)] = true
		}
	}
	return nil
}

// checkStatus returns an error unless the driver knows exactly which ranges are dormant, and counts
// every range as available.
func (z *dormancy) checkStatus() error {
	n := z.sim.admins.driver()
	if n == nil {
		return errors.New("no active placement driver")
	}
	status, voters := n.driver.Status(n.physical.Monotonic()), z.sim.voters()
	unconfirmed := func(n *adminpb.NodeStatus) bool { return n.Unconfirmed != 0 }
	if status.Leaderless != 0 || status.Ranges != uint64(len(voters)) ||
		slices.ContainsFunc(status.Nodes, unconfirmed) {
		return fmt.Errorf("there are %d ranges, and the driver's status is %v", len(voters), status)
	}
	for _, r := range n.driver.List(&adminpb.ListRangesRequest{}).Ranges {
		if id := rangeOf(r.Descriptor_); r.Dormant != isDormant(id, voters[id]) {
			return fmt.Errorf("the replicas of %s contradict the driver, which lists %v", id, r)
		}
	}
	return nil
}

// checkScanLoadsNothing scans all keys of a cluster at rest. The result says nothing if placement
// begins an operator meanwhile, which is rare.
func (z *dormancy) checkScanLoadsNothing() bool {
	s := z.sim
	if !z.on {
		return true
	}
	loads := func() (sum uint64) {
		for _, n := range s.machines {
			sum += n.table.Counters().Loads
		}
		return sum
	}
	before, began := loads(), s.loop.now
	if _, ok := s.scanAll(); !ok {
		return false
	}
	if z.commandAt >= began {
		return z.rest() && s.quiesce()
	}
	s.count("scans_of_dormant_ranges")
	return loads() == before || s.failed("a scan of a cluster at rest loaded %d replicas:\n%s",
		loads()-before, s.describe())
}

// dormantFacts describes the dormant ranges that the node led last, like a leader's reports.
func (n *node) dormantFacts() (facts []*metapb.RangeFact) {
	for _, m := range n.marks() {
		if m.Header().Leader == n.id {
			facts = append(facts, &metapb.RangeFact{Descriptor_: m.Decode().Descriptor})
		}
	}
	return facts
}
