package multiraft

import "github.com/flotilla-kv/flotilla/internal/ids"

// A voter is far behind if it needs a snapshot, or lacks entries that the leader applied more than
// a second or two ago. The range could not commit without delay if it depended on that voter.

const (
	lagTicks = 10
	// minLagBytes keeps the failure of a node from causing a report for each idle range.
	minLagBytes = 4 << 10
	// A change is reported if it exceeds 1/lagStep of the lag.
	lagStep = 16
)

// lagMarks holds a leader's applied index at two times, at least lagTicks apart.
type lagMarks struct {
	older, newer ids.Index
	due          uint64 // tick of the next mark
}

// measureLag runs on each tick of a leader. quiescing means that this is the last one for now.
func (g *Group) measureLag(quiescing bool) {
	m, changed := &g.lag, false
	marked := g.worker.now >= m.due || quiescing
	if marked {
		m.older, m.newer, m.due = m.newer, g.applied, g.worker.now+lagTicks
	}
	if quiescing {
		m.older = g.applied
	}
	for i := range g.peers {
		p := &g.peers[i]
		now := g.lagOf(p)
		moved := max(now-p.behind, p.behind-now) > p.behind/lagStep
		if (now == 0) != (p.behind == 0) || marked && moved && p.isLive() {
			p.behind, changed = now, true
		}
	}
	if changed {
		g.host.cfg.OnProgress(g.cfg.Range)
	}
}

// lagOf estimates the bytes that a voter lacks, or returns 0 unless it is far behind.
func (g *Group) lagOf(p *peer) int64 {
	if !p.member || p.learner || p.replica == g.cfg.Replica {
		return 0
	}
	first, _ := g.log.FirstIndex()
	last, _ := g.log.LastIndex()
	has := max(p.match, p.committed)
	if has == 0 { // it has not responded in this term
		has = max(uint64(g.truncation.safe), first-1)
	}
	if p.needsSnapshot || has+1 < first && has < uint64(g.lag.older) {
		return max(g.stateBytes(), 1)
	}
	if has >= uint64(g.lag.older) {
		return 0
	}
	if bytes := g.log.Bytes() * int64(last-has) / int64(last+1-first); bytes >= minLagBytes {
		return bytes
	}
	return 0
}

// noteSnapshotInstalled runs when a follower that needed a snapshot acknowledges an append. A move
// waits for this news.
func (g *Group) noteSnapshotInstalled(p *peer) {
	if first, _ := g.log.FirstIndex(); p.match+1 >= first {
		p.needsSnapshot = false
		g.host.cfg.OnProgress(g.cfg.Range)
	}
}

// resetLag forgets what an earlier term has measured.
func (g *Group) resetLag() {
	g.lag = lagMarks{}
	for i := range g.peers {
		g.peers[i].needsSnapshot, g.peers[i].behind = false, 0
	}
}
