package server

import (
	"context"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"google.golang.org/grpc"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/client/core"
	"github.com/flotilla-kv/flotilla/ranges"
	"github.com/flotilla-kv/flotilla/server/kvservice"
)

const (
	// tendEvery is how often locks and records of transactions are looked after.
	tendEvery = 250 * time.Millisecond
	// maxAbandoned bounds the transactions, and the sessions, that wait to be settled. Others are
	// found again.
	maxAbandoned = 1024
	// maxEnding bounds the sessions whose keys are being deleted, and endPatience the time that it
	// may take.
	maxEnding   = 32
	endPatience = 30 * time.Second
)

// finisher is the client that finishes what others have left behind.
type finisher interface {
	Settle(left core.Abandoned)
	SettleSession(ctx context.Context, id client.SessionID) error
	Close() error
}

// settler ends the transactions that clients have left behind, as a client of the cluster.
type settler struct {
	n        *node
	queue    chan ranges.Unsettled
	sessions chan uint64

	open func(context.Context) (finisher, error)

	mu     sync.Mutex
	client finisher // nil: nothing was to be settled yet
}

func newSettler(n *node) *settler {
	s := &settler{
		n: n, queue: make(chan ranges.Unsettled, maxAbandoned),
		sessions: make(chan uint64, maxAbandoned),
	}
	s.open = func(ctx context.Context) (finisher, error) {
		return n.openClient(ctx)
	}
	return s
}

// endSession implements ranges.Config.EndSession.
func (s *settler) endSession(id uint64) {
	select {
	case s.sessions <- id:
	default:
	}
}

// settle implements ranges.Config.Settle.
func (s *settler) settle(u ranges.Unsettled) {
	select {
	case s.queue <- u:
	default:
	}
}

// connect returns the settler's client. Most nodes never see an abandoned transaction, so it is
// opened with the first one.
func (s *settler) connect(ctx context.Context) finisher {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.client == nil {
		c, err := s.open(ctx)
		if err != nil {
			s.n.cfg.Logger.Warn("what clients have left behind cannot be settled yet", "error", err)
			return nil
		}
		s.client = c
	}
	return s.client
}

// run settles what comes. Sessions have a loop of their own: their keys may be locked by
// transactions that are to be settled, so these must not wait for them.
func (s *settler) run(ctx context.Context) error {
	var sessions sync.WaitGroup
	sessions.Go(func() { s.endSessions(ctx) })
	defer func() {
		sessions.Wait()
		if s.client != nil {
			_ = s.client.Close()
		}
	}()
	for {
		select {
		case <-ctx.Done():
			return nil
		case u := <-s.queue:
			if c := s.connect(ctx); c != nil {
				c.Settle(core.Abandoned(u))
			}
		}
	}
}

func (s *settler) endSessions(ctx context.Context) {
	var ending errgroup.Group
	ending.SetLimit(maxEnding)
	defer func() { _ = ending.Wait() }()
	for {
		select {
		case <-ctx.Done():
			return
		case id := <-s.sessions:
			if c := s.connect(ctx); c != nil {
				ending.Go(func() error { return s.deleteKeys(ctx, c, id) })
			}
		}
	}
}

// deleteKeys deletes the keys of a session that has ended. If that fails, the leader of its range
// finds them again.
func (s *settler) deleteKeys(ctx context.Context, c finisher, id uint64) error {
	ctx, cancel := context.WithTimeout(ctx, endPatience)
	defer cancel()
	if err := c.SettleSession(ctx, client.SessionID(id)); err != nil {
		s.n.cfg.Logger.Warn("the keys of a session are not deleted yet",
			"session", client.SessionID(id), "error", err)
	}
	return nil
}

// endpoints are this node, and those that it knows.
func (n *node) endpoints() []string {
	all := []string{n.s.descriptor(n.self).GetAddress()}
	for _, d := range n.registry.list() {
		if d.GetAddress() != all[0] {
			all = append(all, d.GetAddress())
		}
	}
	return all
}

func (n *node) tendTransactions(ctx context.Context) error {
	return every(ctx, tendEvery, n.table.TendTransactions)
}

// openClient opens a client of the cluster for the node's own work.
func (n *node) openClient(ctx context.Context) (*client.Client, error) {
	dial := append([]grpc.DialOption{grpc.WithUserAgent(kvservice.NodeAgent)},
		n.s.trust.options()...)
	return client.Open(ctx, n.endpoints(), client.WithDialOptions(dial...))
}
