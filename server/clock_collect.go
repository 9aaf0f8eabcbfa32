package server

import (
	"context"
	"time"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/client/core"
	"github.com/flotilla-kv/flotilla/internal/friend"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// maxClockCalls limits the requests that wait for the collector's goroutine.
const maxClockCalls = 16384

// clockCollector serves kv.VerbCollectClocks. Its rounds run in a client of the cluster, and
// client/core/clocks.go has their argument.
type clockCollector struct {
	n     *node
	queue chan *core.Call
}

func newClockCollector(n *node) *clockCollector {
	return &clockCollector{n: n, queue: make(chan *core.Call, maxClockCalls)}
}

// submit starts a request. It never blocks.
func (s *clockCollector) submit(req *kv.Request, done func(*kv.Response)) {
	respond := func(r *kv.Response) {
		own := *r
		own.ID = req.ID
		done(&own)
	}
	switch mode := req.ClocksMode(); {
	case mode == kv.ClocksPing:
		s.ping(respond)
	case mode == kv.ClocksDelegate && !s.n.table.Leads(systemID):
		respond(&kv.Response{Code: kv.CodeUnavailable, Message: "the placement driver has moved"})
	case mode == kv.ClocksCollect, mode == kv.ClocksDelegate:
		call := &core.Call{Request: *kv.CollectClocks(kv.ClocksHere), Done: func(r *kv.Response) {
			// This puts the snapshot into the frame's stamp, which only saves the client a retry.
			_ = s.n.clock.Update(r.Timestamp)
			respond(r)
		}}
		select {
		case s.queue <- call:
		default:
			respond(&kv.Response{Code: kv.CodeOverloaded})
		}
	default:
		respond(&kv.Response{Code: kv.CodeUnknownVerb, Message: "unknown way to collect clocks"})
	}
}

// ping serves kv.ClocksPing. The driver lists the nodes only after a current read of range 1 has
// shown that no other driver has taken over. That read also advances an idle cluster's clock,
// without which a view would miss expiries.
func (s *clockCollector) ping(respond func(*kv.Response)) {
	if !s.n.table.Leads(systemID) {
		respond(&kv.Response{})
		return
	}
	s.n.table.Submit(&kv.Request{
		Verb: kv.VerbReadTimestamp, Key: []byte{kv.SystemPrefix}, End: []byte{kv.SystemPrefix, 0},
	}, func(r *kv.Response) {
		if r.Code != kv.CodeOK {
			respond(&kv.Response{})
			return
		}
		s.n.driver.Quorums(func(nodes []ids.NodeID, spare int) {
			respond(kv.NodeList(nodes, spare))
		})
	})
}

// run starts the queued calls until ctx is done. It opens its client on first use.
func (s *clockCollector) run(ctx context.Context) error {
	var c *client.Client
	var learned time.Time
	for {
		var call *core.Call
		select {
		case <-ctx.Done():
			if c != nil {
				_ = c.Close()
			}
			return nil
		case call = <-s.queue:
		}
		if c == nil {
			var err error
			if c, err = s.n.openClient(ctx, s.ignoreRejectedClocks()); err != nil {
				call.Done(&kv.Response{Code: kv.CodeUnavailable, Message: err.Error()})
				continue
			}
		}
		if time.Since(learned) >= learnNodesEvery {
			s.learnNodes(c)
			learned = time.Now()
		}
		friend.Of(c).Env().WithCore(func(k *core.Core, now time.Duration) {
			k.Start(now, call)
			for range len(s.queue) {
				k.Start(now, <-s.queue)
			}
		})
	}
}

// ignoreRejectedClocks makes a node count as silent while this one would reject its stamps. If the
// collector adopted such a stamp, all nodes would reject its frames, and those of its callers.
func (s *clockCollector) ignoreRejectedClocks() client.Option {
	return friend.Static[client.Client]().WithMaxStamp(func() hlc.Timestamp {
		return max(s.n.clock.Peek(), s.n.clock.Tolerated())
	})
}

// learnNodesEvery is how often a collector in use calls learnNodes.
const learnNodesEvery = 100 * time.Millisecond

// learnNodes tells the client, which looks up no ranges, where the nodes are.
func (s *clockCollector) learnNodes(c *client.Client) {
	for _, d := range s.n.registry.List() {
		friend.Of(c).Learn(ids.NodeID(d.GetNodeId()), d.GetAddress(), d.GetClientAddress())
	}
	distance := s.n.distance()
	friend.Of(c).Env().WithCore(func(k *core.Core, _ time.Duration) {
		k.SetNode(s.n.self)
		k.AssumeRoundTrip(distance)
	})
}

// leadsSystemRange returns the driver's test of leadership. It fails once after each change of
// term, so that a driver restarts even if it has not noticed that another node led in between.
func (n *node) leadsSystemRange() func() bool {
	var last ids.Term
	return func() bool {
		before := last
		last = n.table.LeadingTerm(systemID)
		return last != 0 && (before == 0 || before == last)
	}
}
