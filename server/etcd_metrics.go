package server

import (
	"cmp"
	"context"
	"errors"
	"net/http"
	"slices"
	"time"

	"github.com/flotilla-kv/flotilla/etcd"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/internal/signal"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/ranges"
	"github.com/flotilla-kv/flotilla/server/metrics"
)

// keyspaceScrapeTimeout bounds the queries of one scrape. A keyspace that is not read in time
// reports its previous values.
const keyspaceScrapeTimeout = time.Second

// keyspaceStates caches the metrics of the keyspaces that this node leads, so that a scrape queries
// only those that have changed.
type keyspaceStates struct {
	mu       signal.Mutex // held during a scrape
	led      map[ids.RangeID]*keyspaceState
	attempts uint64 // attempts to count keys and leases
}

type keyspaceState struct {
	metrics.Keyspace
	inspector etcd.Inspector
	exists    bool
	// The applied indexes at which the state and the counts were read.
	stateAt, countsAt ids.Index
	countedIn         uint64 // keyspaceStates.attempts at the last attempt to count
}

// fullest returns at most limit keyspaces, those closest to their quota, and the number of others.
// It ignores those that are not shown.
func (c *keyspaceStates) fullest(
	ctx context.Context, led []ranges.Keyspace, limit int, shown func(name string) bool,
	do func(context.Context, *kv.Request) (*kv.Response, error),
) (top []metrics.Keyspace, omitted int) {
	c.mu.Lock()
	defer c.mu.Unlock()
	var all []*keyspaceState
	states := make(map[ids.RangeID]*keyspaceState, len(led))
	for _, k := range led {
		s := c.led[k.Range]
		if s == nil {
			s = &keyspaceState{inspector: etcd.Inspector{Head: k.Head, Do: do}}
			s.Name, s.Keys, s.Leases = string(k.Head[1:len(k.Head)-1]), -1, -1
		}
		states[k.Range] = s
		if !shown(s.Name) {
			continue
		}
		if s.readState(ctx, k.Applied); s.exists {
			all = append(all, s)
		}
	}
	c.led = states // drops the keyspaces that this node no longer leads
	slices.SortFunc(all, func(a, b *keyspaceState) int {
		return cmp.Or(cmp.Compare(b.fullness(), a.fullness()), cmp.Compare(a.Name, b.Name))
	})
	reported := all[:min(limit, len(all))]
	// Take turns, so that a keyspace that is slow to count does not starve the same ones each time.
	slices.SortStableFunc(reported, func(a, b *keyspaceState) int {
		return cmp.Compare(a.countedIn, b.countedIn)
	})
	for _, s := range reported {
		if s.countsAt != s.stateAt && ctx.Err() == nil {
			c.attempts++
			s.countedIn = c.attempts
			s.readCounts(ctx)
		}
		top = append(top, s.Keyspace)
	}
	return top, len(all) - len(top)
}

func (s *keyspaceState) fullness() float64 { return float64(s.Size) / float64(max(s.Quota, 1)) }

func (s *keyspaceState) readState(ctx context.Context, applied ids.Index) {
	if s.stateAt == applied || ctx.Err() != nil {
		return
	}
	if state, err := s.inspector.State(ctx); err == nil || errors.Is(err, etcd.ErrNoKeyspace) {
		s.KeyspaceState, s.exists, s.stateAt = state, err == nil, applied
	}
}

func (s *keyspaceState) readCounts(ctx context.Context) {
	keys, err := s.inspector.Keys(ctx)
	if err != nil {
		return
	}
	s.Keys = keys
	if leases, err := s.inspector.Leases(ctx); err == nil {
		s.Leases, s.countsAt = leases, s.stateAt
	}
}

func (n *node) emitKeyspaces(e metrics.Emitter) {
	ctx, cancel := context.WithTimeout(context.Background(), keyspaceScrapeTimeout)
	defer cancel()
	led := n.table.Keyspaces()
	states := &n.s.keyspaceStates
	e.Keyspaces(states.fullest(ctx, led, metrics.MaxKeyspaces, e.ShowsKeyspace, n.submit))
	e.KeyspaceTraffic(&n.s.etcdMetrics)
}

// localEtcdMetrics implements etcd.Config.LocalMetrics.
func (n *node) localEtcdMetrics(head []byte) etcd.LocalMetrics {
	m := etcd.LocalMetrics{Syncs: n.store.Metrics().Syncs}
	m.IsLeader, m.LeaderChanges, m.HasReplica = n.table.KeyspaceLeadership(head)
	return m
}

// serveKeyspaceMetrics serves a keyspace's metrics under etcd's names at the node's HTTP port.
func (s *Server) serveKeyspaceMetrics(w http.ResponseWriter, r *http.Request) {
	name := r.PathValue("keyspace")
	if perms := s.auth.HTTPPermissions(r); !metrics.MaySeeKeyspace(perms, name) {
		refuseHTTP(w, perms, "may not read this keyspace: grant the user read on it, or the permission metrics")
		return
	}
	s.etcdMetrics.ServeKeyspace(w, r, name)
}
