package server

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc"

	"github.com/flotilla-kv/flotilla/internal/ctxtime"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/placement/meta"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/ranges"
)

// Suppose that the first node's disk is replaced, and the node starts with its old flags: --init,
// --join and an empty directory. It waits for its peers (joinOrBootstrap), unless --force-init was
// left in place too. After a power loss it may then bootstrap before they have started.
//
// The node therefore keeps polling the --join addresses after it has bootstrapped. If it finds a
// multi-node cluster there, the new cluster yields: the node discards it, restarts and joins the
// older one.
//
// The new cluster yields only if nothing would be lost: it has one node, no key was ever written,
// and its ranges and placement are unchanged (ranges.Untouched, meta.IsBootstrapKey). Otherwise
// both clusters keep running and the node reports the problem. They never mix, because every
// stream, datagram and control call carries the cluster ID. Only a single-node cluster yields, and
// only to a multi-node cluster, so two clusters never yield to each other.
//
// Yielding is crash-safe. The conditions are checked again after all components have stopped, when
// every acknowledged write is on disk. Then store.Store.Abandon syncs a marker file, which makes
// the next start recreate the store. Before that, the cluster is intact and yields when it next
// detects the other one. After that, the directory is treated as empty.

// olderClusterPoll is how often a new single-node cluster looks for an older one.
const olderClusterPoll = 2 * time.Second

// ErrStartAgain is returned by Run after the node has bootstrapped a cluster and then found an
// older one. The caller must start a new Server with the same configuration. That server joins the
// older cluster, unless the new cluster was used before the node stopped, in which case it keeps
// the new one.
var ErrStartAgain = errors.New("this node must restart to join the existing cluster at the --join addresses")

// errOlderCluster stops a node that must discard its new cluster and join an older one.
var errOlderCluster = errors.New("the --join nodes belong to an older cluster")

// mayYield reports whether this node's cluster can be discarded without loss.
func (n *node) mayYield() bool {
	if !n.cfg.Init || n.self != firstNode || len(n.registry.List()) > 1 {
		return false
	}
	return n.s.untouched()
}

// untouched reports whether the store's cluster is unchanged since bootstrap.
func (s *Server) untouched() bool {
	ok, err := ranges.Untouched(s.store, meta.IsBootstrapKey)
	if err != nil {
		s.cfg.Logger.Warn("cannot check whether the cluster has been used since bootstrap", "error", err)
	}
	return ok && err == nil && !s.accessChanged()
}

// watchForOlderCluster polls the --join addresses for as long as this cluster has only one node.
func (n *node) watchForOlderCluster(ctx context.Context) error {
	addrs := n.s.otherSeeds()
	if !n.cfg.Init || n.self != firstNode || len(addrs) == 0 {
		return nil
	}
	for ctx.Err() == nil && len(n.registry.List()) <= 1 {
		if at, other := n.s.findOtherCluster(ctx, addrs, n.cluster); other != 0 {
			if n.mayYield() {
				n.cfg.Notice(fmt.Sprintf("the --join nodes belong to cluster %016x, and the cluster created here is empty: discarding it and joining the older one", other))
				return fmt.Errorf("%w: %016x at %s", errOlderCluster, other, at)
			}
			if n.otherCluster.Load() == nil {
				n.otherCluster.Store(new(fmt.Sprintf("belongs to cluster %016x, but the --join nodes belong to another one, %016x at %s: clients with endpoints in both clusters may read from and write to either",
					n.cluster, other, at)))
				n.cfg.Notice(fmt.Sprintf("there are two clusters: %016x here and %016x at %s. This one holds data and keeps running; to join the other, start with an empty directory",
					n.cluster, other, at))
			}
		}
		ctxtime.Sleep(ctx, olderClusterPoll)
	}
	return nil
}

// otherSeeds returns the --join addresses, except for this node's own.
func (s *Server) otherSeeds() []string {
	own := s.ownAddresses()
	return slices.DeleteFunc(slices.Clone(s.cfg.Join), func(a string) bool {
		return slices.Contains(own, a)
	})
}

func (s *Server) ownAddresses() []string {
	return []string{s.advertise, s.cfg.Listen, s.grpcLn.Addr().String()}
}

// findOtherCluster looks for another multi-node cluster whose placement driver answers.
func (s *Server) findOtherCluster(
	ctx context.Context, addrs []string, own uint64,
) (at string, other uint64) {
	var mu sync.Mutex
	var wg sync.WaitGroup
	for _, addr := range addrs {
		wg.Go(func() {
			r, err := s.fetchStatus(ctx, addr)
			if err == nil && r.GetClusterId() != own && len(r.GetNodes()) > 1 && r.GetRanges() > 0 {
				mu.Lock()
				defer mu.Unlock()
				at, other = addr, r.GetClusterId()
			}
		})
	}
	wg.Wait()
	return at, other
}

func (s *Server) fetchStatus(ctx context.Context, addr string) (*adminpb.StatusReply, error) {
	return callOnce(ctx, s, addr, joinTimeout,
		func(ctx context.Context, conn *grpc.ClientConn) (*adminpb.StatusReply, error) {
			return adminpb.NewAdminClient(conn).Status(ctx, &adminpb.StatusRequest{})
		})
}

// yield discards this node's cluster after the node has stopped with errOlderCluster. It keeps the
// cluster if a client wrote to it or another node joined it during the shutdown.
func (s *Server) yield(why error) error {
	if !s.untouched() {
		s.cfg.Logger.Warn("not discarding this cluster to join the older one, because it is already in use", "reason", why)
		return ErrStartAgain
	}
	if err := s.store.Abandon(); err != nil {
		return fmt.Errorf("discard the new cluster to join an older one: %w", err)
	}
	s.cfg.Logger.Info("discarded the new cluster to join an older one", "node", ids.NodeID(firstNode), "reason", why)
	return ErrStartAgain
}
