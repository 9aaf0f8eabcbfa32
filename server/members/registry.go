// Package members tracks a node's view of the other cluster members: their addresses, which of
// them probably runs the placement driver, and which were refused because of their stores.
package members

import (
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// Registry holds the addresses of all nodes and the descriptor of the system range. It is updated
// from the replies to joins and reports, and persisted, so that a restarted node can find its
// peers. It is safe for concurrent use.
type Registry struct {
	self ids.NodeID
	save func([]byte) error // persists the record

	saving sync.Mutex // orders saves; locked before mu
	mu     sync.RWMutex
	nodes  map[ids.NodeID]*metapb.NodeDescriptor
	system *metapb.RangeDescriptor
	hint   ids.NodeID // the node that last answered as the driver
	hinted time.Time  // time of that answer; zero if the node has failed since

	hung   ids.NodeID // the candidate that last timed out
	hungAt time.Time

	// unlisted holds the nodes that other nodes have named, but the driver has not. It is not
	// persisted, because a node without a driver repeats its calls every few seconds.
	unlisted map[ids.NodeID]*metapb.NodeDescriptor
}

// maxUnlisted limits the unlisted nodes that are remembered.
const maxUnlisted = 256

// NewRegistry returns a registry with the given contents. It calls save to persist each change.
func NewRegistry(
	self ids.NodeID, nodes []*metapb.NodeDescriptor, system *metapb.RangeDescriptor,
	save func([]byte) error,
) *Registry {
	r := &Registry{self: self, save: save, nodes: map[ids.NodeID]*metapb.NodeDescriptor{}}
	for _, n := range nodes {
		r.nodes[ids.NodeID(n.GetNodeId())] = n
	}
	r.system, r.unlisted = system, map[ids.NodeID]*metapb.NodeDescriptor{}
	return r
}

// Address returns a node's address, if it is known.
func (r *Registry) Address(n ids.NodeID) (string, bool) {
	r.mu.RLock()
	defer r.mu.RUnlock()
	d, ok := r.nodes[n]
	return d.GetAddress(), ok && d.GetAddress() != ""
}

// HasStore reports whether a node is registered with the given store ID.
func (r *Registry) HasStore(n ids.NodeID, store uint64) bool {
	r.mu.RLock()
	defer r.mu.RUnlock()
	d, ok := r.nodes[n]
	return ok && d.GetStoreId() == store
}

// List returns all known nodes, sorted by ID. The caller must not modify the descriptors.
func (r *Registry) List() []*metapb.NodeDescriptor {
	r.mu.RLock()
	defer r.mu.RUnlock()
	out := make([]*metapb.NodeDescriptor, 0, len(r.nodes))
	for _, n := range slices.Sorted(maps.Keys(r.nodes)) {
		out = append(out, r.nodes[n])
	}
	return out
}

// Node returns a node's descriptor, or nil if it is unknown.
func (r *Registry) Node(n ids.NodeID) *metapb.NodeDescriptor {
	r.mu.RLock()
	defer r.mu.RUnlock()
	return r.nodes[n]
}

// IDs returns the IDs of all known nodes, sorted.
func (r *Registry) IDs() []ids.NodeID {
	r.mu.RLock()
	defer r.mu.RUnlock()
	return slices.Sorted(maps.Keys(r.nodes))
}

// Unlisted returns the nodes that were passed to UpdateAddresses but are not members, sorted by ID.
// They have joined after the last reply from the driver, or were decommissioned before it.
func (r *Registry) Unlisted() (out []*metapb.NodeDescriptor) {
	r.mu.RLock()
	defer r.mu.RUnlock()
	for _, n := range slices.Sorted(maps.Keys(r.unlisted)) {
		out = append(out, r.unlisted[n])
	}
	return out
}

// Update applies a reply from the placement driver, and persists any change. A node that is missing
// from nodes has left the cluster. An empty list is ignored.
func (r *Registry) Update(nodes []*metapb.NodeDescriptor, system *metapb.RangeDescriptor) error {
	return r.modify(func() *adminpb.JoinReply { return r.merge(nodes, system) })
}

// UpdateAddresses applies descriptors that came from a member other than the driver. It adds no
// members, and accepts only later incarnations of known ones.
func (r *Registry) UpdateAddresses(nodes []*metapb.NodeDescriptor) error {
	return r.modify(func() *adminpb.JoinReply {
		r.mu.Lock()
		defer r.mu.Unlock()
		changed := false
		for _, n := range nodes {
			id := ids.NodeID(n.GetNodeId())
			switch known, heard := r.nodes[id], r.unlisted[id]; {
			case id == 0 || id == r.self:
			case known != nil && isNewer(n, known):
				r.nodes[id], changed = n, true
			case known != nil:
			case heard == nil && len(r.unlisted) < maxUnlisted, heard != nil && isNewer(n, heard):
				r.unlisted[id] = n
			}
		}
		if !changed {
			return nil
		}
		return r.record()
	})
}

// isNewer reports whether a and b describe the same store, and a is the later incarnation.
func isNewer(a, b *metapb.NodeDescriptor) bool {
	return a.GetLife() > b.GetLife() && a.GetStoreId() == b.GetStoreId() && a.GetAddress() != ""
}

// modify calls change, and persists the record that it returns unless that is nil.
func (r *Registry) modify(change func() *adminpb.JoinReply) error {
	r.saving.Lock()
	defer r.saving.Unlock()
	record := change()
	if record == nil {
		return nil
	}
	data, err := proto.Marshal(record)
	if err != nil {
		return fmt.Errorf("encode the node registry: %w", err)
	}
	return r.save(data)
}

// merge returns the record to persist, or nil if nothing changed.
func (r *Registry) merge(
	nodes []*metapb.NodeDescriptor, system *metapb.RangeDescriptor,
) *adminpb.JoinReply {
	r.mu.Lock()
	defer r.mu.Unlock()
	changed := false
	if len(nodes) > 0 {
		fresh := make(map[ids.NodeID]*metapb.NodeDescriptor, len(nodes))
		for _, n := range nodes {
			id := ids.NodeID(n.GetNodeId())
			if known := r.nodes[id]; known != nil && isNewer(known, n) {
				n = known // the driver does not know of the new incarnation yet
			}
			fresh[id] = n
			delete(r.unlisted, id)
		}
		same := func(a, b *metapb.NodeDescriptor) bool { return proto.Equal(a, b) }
		if changed = !maps.EqualFunc(r.nodes, fresh, same); changed {
			r.nodes = fresh
		}
	}
	if system != nil && system.GetGeneration() > r.system.GetGeneration() {
		r.system, changed = system, true
	}
	if !changed {
		return nil
	}
	return r.record()
}

// record returns the registry's persistent form. REQUIRES: mu.
func (r *Registry) record() *adminpb.JoinReply {
	record := &adminpb.JoinReply{SystemRange: r.system}
	for _, n := range slices.Sorted(maps.Keys(r.nodes)) {
		record.Nodes = append(record.Nodes, r.nodes[n])
	}
	return record
}

// Recoveries returns the number of loss-of-quorum recoveries of the system range.
func (r *Registry) Recoveries() uint64 {
	r.mu.RLock()
	defer r.mu.RUnlock()
	return r.system.GetSettled()
}

// DriverCandidates returns the nodes that may run the placement driver, most likely first:
//
//   - a node that has just responded as the driver
//   - leader, which is the leader of the system range, or 0 if unknown
//   - the last node that responded as the driver
//   - the replicas of the system range, or all nodes if those are unknown
//
// A node that recently timed out comes last.
func (r *Registry) DriverCandidates(leader ids.NodeID) []ids.NodeID {
	r.mu.RLock()
	defer r.mu.RUnlock()
	var out []ids.NodeID
	add := func(n ids.NodeID) {
		if n != 0 && !slices.Contains(out, n) {
			out = append(out, n)
		}
	}
	if time.Since(r.hinted) < driverFresh {
		add(r.hint)
	}
	add(leader)
	add(r.hint)
	for _, rep := range r.system.GetReplicas() {
		add(ids.NodeID(rep.GetNodeId()))
	}
	if r.system == nil {
		for _, n := range slices.Sorted(maps.Keys(r.nodes)) {
			add(n)
		}
	}
	if i := slices.Index(out, r.hung); i >= 0 && time.Since(r.hungAt) < hungFor {
		out = append(slices.Delete(out, i, i+1), r.hung)
	}
	return out
}

// LastDriver returns the node that last answered as the driver, or 0.
func (r *Registry) LastDriver() ids.NodeID {
	r.mu.RLock()
	defer r.mu.RUnlock()
	return r.hint
}

// RecordDriver records that a node has answered as the driver.
func (r *Registry) RecordDriver(n ids.NodeID) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.hint, r.hinted = n, time.Now()
	if r.hung == n {
		r.hung = 0
	}
}

const (
	// driverFresh is how long a node is presumed alive after it responds as the driver.
	driverFresh = time.Second
	// hungFor is how long a node is tried last after a timeout. This costs little if it was only
	// busy, because the other nodes redirect immediately.
	hungFor = 5 * time.Second
)

// IsRecentDriver reports whether a node has answered as the driver within the last second.
func (r *Registry) IsRecentDriver(n ids.NodeID) bool {
	r.mu.RLock()
	defer r.mu.RUnlock()
	return r.hint == n && time.Since(r.hinted) < driverFresh
}

// RecordFailure records that a node did not respond as the driver, and whether the call timed out.
func (r *Registry) RecordFailure(n ids.NodeID, timedOut bool) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.hint == n {
		r.hinted = time.Time{}
	}
	if timedOut {
		r.hung, r.hungAt = n, time.Now()
	}
}

// SystemRange returns the newest known descriptor of the system range, or nil. The caller must
// not modify it.
func (r *Registry) SystemRange() *metapb.RangeDescriptor {
	r.mu.RLock()
	defer r.mu.RUnlock()
	return r.system
}

// Peers is like List, but omits this node.
func (r *Registry) Peers() []*metapb.NodeDescriptor {
	return slices.DeleteFunc(r.List(), func(d *metapb.NodeDescriptor) bool {
		return ids.NodeID(d.GetNodeId()) == r.self
	})
}
