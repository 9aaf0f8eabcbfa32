package ranges

import (
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// rankedWorld is a world whose nodes rank each other as leaders.
type rankedWorld struct {
	*world
	ranks    [4][4]int // by the node that ranks, and the node that is ranked
	requests int       // the calls of Config.RequestCampaign
	mute     ids.NodeID
}

func withRanks(t *testing.T) *rankedWorld {
	w := &rankedWorld{}
	w.world = withLimits(t, func(c *Config) {
		self := c.Node
		c.GCWindow, c.CheckEvery = 20*time.Second, 0
		c.LeaderRank = func(n ids.NodeID, _ []byte) int { return w.ranks[self][n] }
		c.RequestCampaign = func(to ids.NodeID, id ids.RangeID, term ids.Term, done func(bool)) {
			w.requests++
			w.wire = append(w.wire, packet{to: self, run: func() {
				peer := w.nodes[to]
				done(to != w.mute && w.nodes[self].reaches(peer) && peer.table.Campaign(id, term))
			}})
		}
	})
	return w
}

func (w *rankedWorld) agree(n1, n2, n3 int) {
	for i := range w.ranks {
		w.ranks[i] = [4]int{0, n1, n2, n3}
	}
}

// leaderNow returns the node that leads range 2, or 0. No time passes, so no timer elects one.
func (w *rankedWorld) leaderNow() ids.NodeID {
	w.runUntilIdle()
	for _, n := range w.nodes[1:] {
		if r := n.table.loaded(2); !n.down && r != nil && r.state.Load().leads() {
			return n.id
		}
	}
	return 0
}

func TestTheBestVoterThatCanLeadsAfterAWrite(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		prepare  func(w *rankedWorld)
		leader   ids.NodeID
		requests int
	}{
		"equal ranks":        {func(*rankedWorld) {}, 1, 0},
		"already the best":   {func(w *rankedWorld) { w.agree(1, 2, 1) }, 1, 0},
		"all are unfit":      {func(w *rankedWorld) { w.agree(Unfit, Unfit, Unfit) }, 1, 0},
		"two are unfit":      {func(w *rankedWorld) { w.agree(Unfit, 5, Unfit) }, 2, 1},
		"a preference":       {func(w *rankedWorld) { w.agree(2, 1, 0) }, 3, 1},
		"the best is silent": {func(w *rankedWorld) { w.agree(2, 1, 0); w.mute = 3 }, 2, 2},
		"nobody accepts":     {func(w *rankedWorld) { w.agree(1, 1, 0); w.mute = 3 }, 1, 1},
		"the nodes disagree": {func(w *rankedWorld) {
			w.ranks[1], w.ranks[2] = [4]int{0, 1, 0, 1}, [4]int{0, 0, 1, 1}
		}, 2, 1},
		"the best knows that it is unfit": {func(w *rankedWorld) {
			w.agree(2, 1, 0)
			w.ranks[3][3] = Unfit
		}, 2, 2},
		"the best is dead": {func(w *rankedWorld) {
			w.agree(1, 1, 0)
			w.nodes[3].crash()
			w.live(2)
		}, 1, 0},
		"the best has an old mark": {func(w *rankedWorld) {
			old := w.nodes[3].table.MarkOf(2)
			leader, _ := w.wakeWithout(2)
			leader.put("missed", "v")
			w.nodes[3].flush()
			w.nodes[3].crash()
			w.limits = map[ids.NodeID]int{1: 0, 2: 0, 3: 0}
			w.live(10)
			w.nodes[3].restart()
			w.live(3)
			if w.drop = nil; w.marksOf(2) != 3 || w.nodes[3].table.MarkOf(2) != old {
				w.t.Fatal("n3 does not have the old mark, or the range is not dormant")
			}
			w.agree(2, 1, 0)
		}, 2, 2},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			w := withRanks(t)
			w.sleep(2)
			c.prepare(w)
			resp := w.nodes[1].do(w.nodes[1].putRequest("k", "v"))
			if leader := w.leaderNow(); leader != c.leader || w.requests != c.requests {
				t.Fatalf("%v leads after %d requests, want %v after %d", leader, w.requests, c.leader, c.requests)
			}
			if c.leader == 1 {
				wantCode(t, resp, kv.CodeOK)
			} else if wantCode(t, resp, kv.CodeNotLeader); resp.Leader != c.leader {
				t.Errorf("the write is redirected to %v", resp.Leader)
			}
		})
	}
}

func TestBackgroundWorkElectsTheBestVoter(t *testing.T) {
	t.Parallel()
	for name, prepare := range map[string]func(*node) (wake func()){
		"garbage": func(n *node) func() { n.put("k", "a"); n.put("k", "b"); return func() {} },
		"expiry":  func(n *node) func() { n.putTTL("k", "v", 40*time.Second); return func() {} },
		"driver":  func(n *node) func() { return func() { n.table.Wake([]uint64{2}) } },
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			w := withRanks(t)
			w.transfer(2, 1)
			wake := prepare(w.leader(2))
			w.sleep(2)
			w.agree(Unfit, 1, 0)
			if _, next, _ := w.nodes[2].table.Route(key("k")); next != 3 {
				t.Errorf("a lookup names %v", next)
			}
			wake()
			for i := 0; i < 60 && w.loads() == 0; i++ {
				w.live(1)
			}
			if leader := w.leaderNow(); leader != 3 {
				t.Errorf("%v leads", leader)
			}
		})
	}
}
