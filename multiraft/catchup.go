package multiraft

import (
	"slices"

	"go.etcd.io/raft/v3"
	"go.etcd.io/raft/v3/raftpb"
	"go.etcd.io/raft/v3/tracker"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/store"
)

// A node that returns needs old entries from thousands of groups at once. Raft would read them from
// the disk on the worker, and send each group's whole window, which overflows every queue on the
// way. So when Raft asks for applied entries that are not cached, it gets none, and sends an empty
// append, as it does when its own window is full. That still finds where the logs match.
//
// The follower then queues for a window that all groups share for its node. In its turn, entries
// are read in the background and handed to Raft, and they count against the window until the
// follower acknowledges them. Applied entries never change, so a late read is still correct.

const (
	// catchUpWindow bounds the old entries in flight to one node. New entries queue behind them.
	catchUpWindow = 4 << 20
	// A fetch becomes one append. It counts as minFetchBytes at least, which bounds their number.
	maxFetchBytes, minFetchBytes = 256 << 10, 4 << 10
	// fetchGoroutines is the number of concurrent reads. A group's entries are scattered over the
	// journal, so each takes a random read.
	fetchGoroutines = 8
	// A lost append counts for lostFetchTicks, so that a node that rejects entries is not flooded.
	lostFetchTicks = 5
	// An unanswered one counts for maxFetchTicks, so that one replica cannot hold up the others.
	maxFetchTicks = 100
)

// follower identifies a replica that a local group leads.
type follower struct {
	group   *Group
	replica ids.ReplicaID
}

// next returns the next entry to send, or 0 unless Raft is pipelining appends to the follower.
func (f follower) next() (next uint64) {
	g := f.group
	if p := g.peer(f.replica); p != nil && !p.halted && g.live() && g.status.IsLeader {
		g.rn.WithProgress(func(id uint64, _ raft.ProgressType, pr tracker.Progress) {
			if id == uint64(f.replica) && pr.State == tracker.StateReplicate {
				next = pr.Next
			}
		})
	}
	return next
}

func (f follower) dequeued() {
	if p := f.group.peer(f.replica); p != nil {
		p.fetching = false
	}
}

// fetch is a run of old entries on its way to a follower.
type fetch struct {
	follower
	store.Fetch
	entries []*raftpb.Entry
	sent    bool
	sentAt  uint64 // tick
}

// catchUp is a worker's part of the window for one node.
type catchUp struct {
	node     ids.NodeID
	queue    []follower
	inflight []*fetch
}

// entriesToSend is storage.Entries for applied entries.
func (g *Group) entriesToSend(lo, hi, maxSize uint64) ([]*raftpb.Entry, error) {
	if f := g.worker.fetched; f != nil && f.group == g && f.First == lo {
		if n := min(uint64(len(f.entries)), hi-lo); n > 0 {
			return f.entries[:n:n], nil
		}
		// The entry has moved, or is damaged. This read finds it, or records the fault.
		entries, err := g.log.Entries(lo, lo+1, maxSize)
		if err != nil {
			return nil, raft.ErrCompacted
		}
		return entries, nil
	}
	if entries := g.log.Cached(lo, hi, maxSize); entries != nil {
		return entries, nil
	}
	g.rn.WithProgress(func(id uint64, _ raft.ProgressType, pr tracker.Progress) {
		p := g.peer(ids.ReplicaID(id))
		if p != nil && !p.fetching && pr.State == tracker.StateReplicate && pr.Next == lo {
			g.queueFetch(p)
		}
	})
	return nil, nil
}

// repeatsProbe reports whether m is a further empty append to an absent follower in this tick. Raft
// pauses only after a probe that has entries, so it sends one for each proposal.
func (g *Group) repeatsProbe(p *peer, m *raftpb.Message) bool {
	if m.GetType() != raftpb.MsgApp || len(m.GetEntries()) > 0 ||
		p.seen+electionTicks > g.worker.now {
		return false
	}
	repeats := p.probedAt == g.worker.now
	p.probedAt = g.worker.now
	return repeats
}

func (g *Group) queueFetch(p *peer) {
	s := g.worker
	i := slices.IndexFunc(s.catchUps, func(c *catchUp) bool { return c.node == p.node })
	if len(s.catchUps) == 0 {
		s.host.catchingUp.Add(1)
	}
	if i < 0 {
		i, s.catchUps = len(s.catchUps), append(s.catchUps, &catchUp{node: p.node})
	}
	p.fetching, g.truncation.unannounced = true, true
	s.catchUps[i].queue = append(s.catchUps[i].queue, follower{g, p.replica})
}

// continueCatchUps starts as many fetches as the windows allow. It runs at the end of each pass.
func (s *worker) continueCatchUps(ticked bool) {
	if len(s.catchUps) == 0 {
		return
	}
	s.catchUps = slices.DeleteFunc(s.catchUps, func(c *catchUp) bool {
		free := max(catchUpWindow/int(s.host.catchingUp.Load()), maxFetchBytes)
		c.inflight = slices.DeleteFunc(c.inflight, func(f *fetch) bool { return f.ended(ticked) })
		for _, f := range c.inflight {
			free -= max(f.Bytes, minFetchBytes)
		}
		for ; free > 0 && len(c.queue) > 0; c.queue = c.queue[1:] {
			if f := c.queue[0].startFetch(); f != nil {
				c.inflight = append(c.inflight, f)
				free -= max(f.Bytes, minFetchBytes)
			}
		}
		return len(c.inflight) == 0
	})
	if len(s.catchUps) == 0 {
		s.host.catchingUp.Add(-1)
	}
}

// ended reports whether the entries were acknowledged or lost. Raft notices a loss from the
// rejection of a later append, and then goes back.
func (f *fetch) ended(ticked bool) bool {
	p, age := f.group.peer(f.replica), f.group.worker.now-f.sentAt
	return f.sent && (p == nil || p.match >= f.Last || age >= maxFetchTicks ||
		ticked && age >= lostFetchTicks && f.next() <= f.Last)
}

// startFetch starts to read the next entries, or returns nil if the follower needs no old ones.
func (to follower) startFetch() *fetch {
	g, next := to.group, to.next()
	if first, _ := g.log.FirstIndex(); next < first || next > uint64(g.applied) {
		to.dequeued()
		return nil
	}
	f := &fetch{follower: to, Fetch: g.log.PlanFetch(next, uint64(g.applied), maxFetchBytes)}
	g.host.startFetch(func() {
		entries := f.Read()
		g.worker.inbox.push(item{kind: itemControl, control: func(*worker) { f.send(entries) }})
	})
	return f
}

// send makes Raft send the entries, unless the follower's progress has changed.
func (f *fetch) send(entries []*raftpb.Entry) {
	g, s := f.group, f.group.worker
	f.dequeued()
	f.sent, f.sentAt = true, s.now
	if f.next() != f.First {
		return
	}
	f.entries, s.fetched = entries, f
	g.stepHeartbeatResponse(f.replica)
	f.entries, s.fetched = nil, nil
	s.queue(g)
	if p := g.peer(f.replica); p != nil && f.next() > f.First {
		s.metrics.catchUpBytes.Add(uint64(f.Bytes))
		if !p.fetching && f.Last < uint64(g.applied) {
			g.queueFetch(p)
		}
	}
}

// stepHeartbeatResponse makes Raft count a follower as active, and send it what it lacks. The
// message has no context, so it confirms no read, and leases do not see it.
func (g *Group) stepHeartbeatResponse(from ids.ReplicaID) {
	_ = g.rn.Step(&raftpb.Message{
		Type: raftpb.MsgHeartbeatResp.Enum(), Term: new(uint64(g.status.Term)),
		From: new(uint64(from)), To: new(uint64(g.cfg.Replica)),
	})
}

// probeInsteadOfSnapshot sends an empty append if the log can serve a follower for which Raft wants
// a snapshot. That happens to the right half of a split: its replica did not exist when Raft probed
// it, because the left half was still catching up, and Raft never probes forward.
func (g *Group) probeInsteadOfSnapshot(p *peer, term uint64) bool {
	first, _ := g.log.FirstIndex()
	if p.match+1 >= first || p.committed+1 < first || term != uint64(g.status.Term) {
		return false
	}
	logTerm, _ := g.log.Term(first - 1)
	p.committed = 0 // so that only a new response can put off the snapshot again
	g.emit(p, &raftpb.Message{
		Type: raftpb.MsgApp.Enum(), From: new(uint64(g.cfg.Replica)), To: new(uint64(p.replica)),
		Term: new(term), Index: new(first - 1), LogTerm: new(logTerm),
	})
	return true
}
