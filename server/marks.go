package server

import (
	"context"
	"maps"
	"slices"
	"time"

	"github.com/flotilla-kv/flotilla/internal/dormant"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/metapb"
	"github.com/flotilla-kv/flotilla/server/admin"
)

// The node's side of dormant replicas: it compares marks with its peers, and reports them to the
// placement driver.

const (
	// compareMarksTimeout ends a comparison with a peer that hangs, on a short link. Reads do not
	// wait for it if another peer answers.
	compareMarksTimeout = 2 * time.Second
	// maxMarksPerReport and maxMarkBytes bound the time for which one report occupies the driver.
	maxMarksPerReport = 8192
	maxMarkBytes      = 1 << 20
)

// compareMarks implements ranges.Config.CompareMarks. At most one call per peer is in flight.
//
// A rolled-back disk may have a mark that its node has given up since. Like votes, requests and
// replies therefore go only to a peer that has accepted this process in a handshake.
func (n *node) compareMarks(
	to ids.NodeID, r *metapb.CompareMarksRequest, done func(*metapb.CompareMarksReply, error),
) {
	n.callForMarks(func() func() {
		reply, err := n.sendComparison(to, r)
		return func() { done(reply, err) }
	})
}

// callForMarks runs a call to a peer in the background, and then the callback that it returns.
func (n *node) callForMarks(call func() (then func())) {
	//lint:allow bare-go it ends with its connection, and endComparisons waits for the callback
	go func() {
		then := call()
		n.comparing.RLock()
		defer n.comparing.RUnlock()
		if !n.comparisonsEnded {
			then()
		}
	}()
}

func (n *node) sendComparison(
	to ids.NodeID, r *metapb.CompareMarksRequest,
) (*metapb.CompareMarksReply, error) {
	conn, err := n.router.Conn(to)
	if err != nil {
		return nil, err
	}
	if !n.transport.AcceptedBy(to) {
		return nil, admin.ErrNoHandshake
	}
	ctx, cancel := context.WithTimeout(context.Background(), n.router.Extend(compareMarksTimeout))
	defer cancel()
	return adminpb.NewMarksClient(conn).Compare(ctx, r)
}

// endComparisons waits for the running callbacks of callForMarks, and drops later ones. They may
// read the store, which is about to close.
func (n *node) endComparisons() {
	n.comparing.Lock()
	defer n.comparing.Unlock()
	n.comparisonsEnded = true
}

// markChanged queues a mark, or its absence. Raft workers call it, and it never blocks.
func (r *reporter) markChanged(id ids.RangeID, m dormant.Mark) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.marks[id] = m
	r.wake.Give()
}

// takeMarks moves as many queued marks to a report as fit.
func (r *reporter) takeMarks(report *metapb.NodeReport) {
	r.mu.Lock()
	defer r.mu.Unlock()
	bytes := 0
	for id, m := range r.marks {
		if bytes > maxMarkBytes || len(report.Marks)+len(report.Unmarked) == maxMarksPerReport {
			return
		}
		if bytes += len(m); m == "" {
			report.Unmarked = append(report.Unmarked, uint64(id))
		} else {
			report.Marks = append(report.Marks, []byte(m))
		}
		delete(r.marks, id)
	}
}

// putBackMarks requeues the marks of a failed report, unless newer ones are queued.
func (r *reporter) putBackMarks(report *metapb.NodeReport) {
	failed := map[ids.RangeID]dormant.Mark{}
	for _, data := range report.Marks {
		m := dormant.Mark(data)
		failed[m.Header().Range] = m
	}
	for _, id := range report.Unmarked {
		failed[ids.RangeID(id)] = ""
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	maps.Copy(failed, r.marks)
	r.marks = failed
}

// fillMarks adds the next page of all marks to a part of a full report.
func (p *fullReport) fillMarks(r *metapb.NodeReport, page func([]byte, int) []dormant.Mark) {
	r.WithMarks = true
	marks, bytes := page(p.marksFrom, maxMarksPerReport), 0
	for _, m := range marks {
		if bytes += len(m); bytes > maxMarkBytes && len(r.AllMarks) > 0 {
			break
		}
		r.AllMarks = append(r.AllMarks, []byte(m))
	}
	if n := len(r.AllMarks); n > 0 {
		p.marksFrom = []byte(marks[n-1].End())
		r.More = r.More || n < len(marks) || n == maxMarksPerReport
	}
}

// wakeRanges loads the ranges that the driver names, and keeps those that must wait for room.
func (r *reporter) wakeRanges(ranges []uint64) {
	if len(ranges) > 0 {
		r.expectNews()
	}
	r.toWake = r.n.table.Wake(slices.Concat(r.toWake, ranges))
}
