package server

import (
	"context"
	"errors"
	"slices"
	"sync"
	"time"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/internal/roundtrip"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// A node that cannot find the placement driver searches for other members. Its registry may be
// stale: while it was down, nodes may have changed addresses, the system range may have moved, or
// the node may have been decommissioned. It tries the --join addresses and, after a while, all
// known members. Any live member redirects it to the driver.
//
// If all nodes have moved, there is no driver, because the voters cannot find each other. So
// members without the driver exchange addresses: the caller sends its descriptor, and the receiver
// returns its list. Both keep the address of each node's latest incarnation. A node whose address
// is recorded nowhere is found through --join, or through a member that has not moved. An old copy
// of a member's disk may have a higher incarnation than the member, so each caller is checked for a
// disk rollback (position.go).
//
// The driver decides which nodes are members, but it may report the address of an earlier
// incarnation than the node itself has announced.

// Timing and limits of the search.
const (
	// searchEvery is how often the node searches while no driver answers.
	searchEvery = 2 * time.Second
	// membersAfter is how long the driver must be unreachable before the search includes all
	// members. Without the delay, every driver failover would make every node call all others.
	membersAfter = 3 * time.Second
	// maxMembersQueried limits the members that one round calls. They are called in rotation.
	maxMembersQueried = 8
)

// search is the state of the search for other members. It is not safe for concurrent use.
type search struct {
	lastReply time.Time // last reply from a driver
	lastRound time.Time
	next      ids.NodeID // next member in the rotation
}

// addresses returns the addresses to call in this round.
func (s *search) addresses(
	join []string, members []*metapb.NodeDescriptor, self ids.NodeID, now time.Time,
) []string {
	addrs := append([]string(nil), join...)
	if now.Sub(s.lastReply) < membersAfter {
		return addrs
	}
	first := 0
	for i, m := range members {
		if ids.NodeID(m.GetNodeId()) < s.next {
			first = i + 1
		}
	}
	for i := range min(len(members), maxMembersQueried) {
		m := members[(first+i)%len(members)]
		if id := ids.NodeID(m.GetNodeId()); id != self && m.GetAddress() != "" {
			addrs = append(addrs, m.GetAddress())
		}
		s.next = ids.NodeID(m.GetNodeId()) + 1
	}
	return addrs
}

// discover calls one round of addresses in parallel, until one returns the member list or reports
// that this node is decommissioned.
func (r *reporter) discover(ctx context.Context) {
	n, now := r.n, time.Now()
	if now.Sub(r.search.lastRound) < searchEvery {
		return
	}
	r.search.lastRound = now
	addrs := r.search.addresses(n.cfg.Join, n.registry.List(), n.self, now)
	// A member may redirect the call, which then needs a second connection.
	ctx, cancel := context.WithTimeout(ctx, joinTimeout+2*roundtrip.FirstCall*n.roundTrip())
	defer cancel()
	rounds, errs := make([]joinRound, len(addrs)), make([]error, len(addrs))
	var wg sync.WaitGroup
	for i, addr := range addrs {
		wg.Go(func() {
			rounds[i], errs[i] = n.s.tryJoin(ctx, []string{addr})
			if rounds[i].gone || rounds[i].reply != nil {
				cancel() // one reply is enough
			}
		})
	}
	wg.Wait()
	r.applyDiscovery(addrs, rounds, errs)
}

// applyDiscovery applies the results of a round. Decommissioning is final, so a reply that reports
// it overrides all others.
func (r *reporter) applyDiscovery(addrs []string, rounds []joinRound, errs []error) {
	n := r.n
	if slices.ContainsFunc(rounds, func(a joinRound) bool { return a.gone }) {
		n.setState(metapb.NodeStanding_NODE_STANDING_DECOMMISSIONED.Enum())
		return
	}
	for i, round := range rounds {
		n.updateAddresses(round.members...)
		switch err := errs[i]; {
		case round.reply != nil:
			n.updateRegistry(round.reply.GetNodes(), round.reply.GetSystemRange())
			return
		case err != nil && !errors.Is(err, context.Canceled) &&
			!errors.Is(err, context.DeadlineExceeded):
			n.cfg.Logger.Warn("rejected by another node", "address", addrs[i], "error", err)
		}
	}
}

// updateAddresses applies descriptors that came from members other than the driver.
func (n *node) updateAddresses(members ...*metapb.NodeDescriptor) {
	if err := n.registry.UpdateAddresses(members); err != nil {
		n.cfg.Logger.Warn("cannot save the node registry", "error", err)
	}
}

// knownMembers returns the registry's members, with this node's current descriptor.
func (n *node) knownMembers() []*metapb.NodeDescriptor {
	members := n.registry.List()
	for i, m := range members {
		if ids.NodeID(m.GetNodeId()) == n.self {
			members[i] = n.s.descriptor(n.self)
		}
	}
	return members
}

// peerAddress returns the address of a member. A replica of the system range counts as one even if
// the driver has not listed it yet, because without its vote there may never be another driver.
func (n *node) peerAddress(id ids.NodeID) (string, bool) {
	if address, ok := n.registry.Address(id); ok {
		return address, true
	}
	system, _, _ := n.table.Route([]byte{kv.SystemPrefix})
	for _, d := range n.registry.Unlisted() {
		if d.GetNodeId() == uint64(id) && system.ReplicaOn(uint64(id)) != nil {
			return d.GetAddress(), true
		}
	}
	return "", false
}
