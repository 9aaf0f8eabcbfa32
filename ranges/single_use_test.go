package ranges

import (
	"fmt"
	"slices"
	"sync/atomic"
	"testing"

	"github.com/flotilla-kv/flotilla/internal/defaults"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// issue returns a new request whose guard is x.
func (p *pair) issue() kv.SingleUse {
	now, err := p.guardLeader().clock.Now()
	must(p.t, err)
	p.seq++
	return kv.SingleUse{Hash: 1000 + p.seq, Key: key("x"), Issued: now}
}

func (p *pair) guardRange() ids.RangeID { return p.nodes[1].table.find(key("x")).id }
func (p *pair) guardLeader() *node      { return p.leader(p.guardRange()) }

// delivery returns a new transaction that adds 1 to the guard.
func (p *pair) delivery(s kv.SingleUse) *kv.Request {
	id := p.guardLeader().identity()
	id.Client = s.Hash
	return &kv.Request{Verb: kv.VerbAtomic, Identity: id, Ops: []kv.Op{
		{Key: s.Key, Value: []byte("1"), Add: true, Issued: s.Issued},
	}}
}

func (p *pair) deliver(s kv.SingleUse) *kv.Response { return p.guardLeader().do(p.delivery(s)) }

func (p *pair) abortRequest(s kv.SingleUse) *kv.Response { return p.guardLeader().do(new(s.Abort())) }

func TestASingleUseRequestKeepsItsOutcome(t *testing.T) {
	t.Parallel()
	for name, event := range map[string]func(p *pair){
		"nothing":    func(*pair) {},
		"idle":       func(p *pair) { p.maintain(int(abortMemory.Seconds()) + 3) },
		"new leader": func(p *pair) { p.transfer(p.right, p.guardLeader().id%3+1) },
		"split":      func(p *pair) { p.split(p.right, "w"); p.tick(5) },
		"merge":      func(p *pair) { p.merge(p.left, p.right) },
		"many aborts": func(p *pair) {
			for range maxAborted {
				p.abortRequest(p.issue())
			}
		},
	} {
		t.Run(name, func(t *testing.T) {
			p := newPair(t, nil)
			aborted, applied := p.issue(), p.issue()
			first := p.deliver(applied)
			wantCode(t, first, kv.CodeOK)
			wantCode(t, p.deliver(p.issue()), kv.CodeOK) // a newer version hides it
			if r := p.abortRequest(aborted); r.Found || r.Count != kv.FirstAbort {
				t.Fatalf("the abort got %+v", r)
			}
			event(p)
			for _, s := range []kv.SingleUse{aborted, applied} {
				if r := p.deliver(s); r.Code != kv.CodeConflict || r.Count != kv.RequestEnded {
					t.Errorf("a late delivery got %+v", r)
				}
			}
			if r := p.abortRequest(applied); !r.Found || r.Timestamp != first.Timestamp {
				t.Errorf("the abort of an applied request got %+v", r)
			}
			wantCode(t, p.deliver(p.issue()), kv.CodeOK)
			if got := p.guardLeader().get("x"); got != "3" {
				t.Errorf("the counter is %s, want 3", got)
			}
		})
	}
}

// Different requests are pipelined, but a duplicate and an abort wait for the write in flight.
func TestConcurrentSingleUseRequests(t *testing.T) {
	t.Parallel()
	p := newPair(t, nil)
	wantCode(t, p.deliver(p.issue()), kv.CodeOK)
	l, s := p.guardLeader(), p.issue()
	before := l.table.replica(p.right).state.Load().applied
	first, other := l.start(p.delivery(s)), l.start(p.delivery(p.issue()))
	duplicate, abort := l.start(p.delivery(s)), l.start(new(s.Abort()))
	p.runUntilIdle()
	entries := l.table.replica(p.right).state.Load().applied - before
	got := fmt.Sprint(other.resp.Code, duplicate.resp.Code, abort.resp.Timestamp, entries)
	if want := fmt.Sprint(kv.CodeOK, kv.CodeOverloaded, first.resp.Timestamp, 1); got != want {
		t.Errorf("got %s, want %s", got, want)
	}
}

func TestASingleUseRequestIsRefusedOnceItsVersionIsCollected(t *testing.T) {
	t.Parallel()
	p := newPair(t, nil)
	s := p.issue()
	wantCode(t, p.deliver(s), kv.CodeOK)
	p.guardLeader().put("x", "0")
	p.maintain(2 * int(defaults.GCWindow.Seconds()))
	wantCode(t, p.deliver(s), kv.CodeConflict)
	wantCode(t, p.abortRequest(s), kv.CodeBelowThreshold)
}

func TestAbortsSpareTheRequestOfASlowClient(t *testing.T) {
	t.Parallel()
	p := newPair(t, nil)
	slow := p.issue()
	for range 30 {
		p.abortRequest(p.issue())
		p.maintain(1)
	}
	wantCode(t, p.deliver(slow), kv.CodeOK)
}

func TestAbortedRequestsAreBoundedPerNode(t *testing.T) {
	t.Parallel()
	var onNode atomic.Int64
	all := slices.Repeat([]abortedRequests{{onNode: &onNode}}, 100)
	for i := range uint64(2 * maxNodeAborted) {
		all[i%100].add(i, hlc.Timestamp(i+1))
	}
	for i := range uint64(2 * maxNodeAborted) {
		if !all[i%100].has(i, hlc.Timestamp(i+1)) {
			t.Fatalf("request %d is no longer aborted", i)
		}
	}
	kept := 0
	for i := range all {
		kept += len(all[i].issued)
		all[i].abortAll(0)
	}
	if kept > maxNodeAborted || onNode.Load() != 0 {
		t.Errorf("the node kept %d requests, and counts %d after dropping them", kept, onNode.Load())
	}
}

func TestSleepAbortsNoSingleUseRequest(t *testing.T) {
	t.Parallel()
	for _, waker := range []ids.NodeID{1, 2} { // the last leader, and a follower
		t.Run(fmt.Sprint(waker), func(t *testing.T) {
			t.Parallel()
			p := &pair{world: withLimits(t, nil), t: t}
			p.transfer(2, 1)
			// Only the leader's clock has seen the time of this request.
			aborted, applied := p.issue(), p.issue()
			wantCode(t, p.deliver(applied), kv.CodeOK)
			aborted.Issued = hlc.New(aborted.Issued.Wall()+200, 0)
			wantCode(t, p.abortRequest(aborted), kv.CodeOK)
			ended := []kv.SingleUse{aborted, applied}
			checkEnded := func() {
				t.Helper()
				for i, s := range ended {
					if r := p.deliver(s); !r.RequestEnded() {
						t.Errorf("a late delivery of request %d got %+v", i, r)
					}
				}
			}
			for round := range uint64(2) {
				p.sleep(2)
				p.live(1)
				first := kv.SingleUse{Hash: 1 + 2*round, Key: key("x"), Issued: p.nodes[waker].stamp()}
				second := first
				second.Hash++
				clear(p.limits)
				p.wakeOn(waker, 2)
				wantCode(t, p.deliver(first), kv.CodeOK)
				wantCode(t, p.abortRequest(second), kv.CodeOK)
				ended = append(ended, first, second)
				checkEnded()
			}
			// Node 3 has the same mark, but that does not cover the abort by the leader in between.
			p.transfer(2, 3)
			checkEnded()
			if got := p.guardLeader().get("x"); got != "3" {
				t.Errorf("the counter is %s, want 3", got)
			}
		})
	}
}
