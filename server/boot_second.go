package server

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/peer"

	"github.com/flotilla-kv/flotilla/internal/atomicfile"
	"github.com/flotilla-kv/flotilla/internal/ctxtime"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/metapb"
	"github.com/flotilla-kv/flotilla/rpc"
)

// A node that restarts with a leftover --init and without its volume must not create an empty
// cluster at an address that clients still use. Without --join, two things can reveal the old one:
//
//   - Config.InitRecord, which is outside the data directory.
//   - The cluster itself, which keeps calling a member that it has lost. Peers that share a range
//     with it redial within a second, and the driver's node calls it even after its replicas have
//     been replaced (callSilentMembers). So the node listens for a while before it bootstraps.
//
// Only a call by a member of a cluster counts. Clients and new nodes may well be waiting for this
// cluster to be created. A node whose TLS handshake fails does not count either, but then neither
// can its cluster's clients use this node.

const (
	// listenBeforeBootstrap is twice the longest pause between two calls of a running cluster.
	listenBeforeBootstrap = 2 * time.Second
	// callSilentEvery is also the timeout for each round trip of those calls.
	callSilentEvery = 500 * time.Millisecond
	// callerRecord is the node-local record that describes a member that has called. Without it, a
	// supervisor would restart the node until the cluster happens to be down.
	callerRecord = "called-by"
)

const secondClusterRemedy = "mount the node's data directory, or replace --init with --join to add a new node; to create another cluster on purpose, start once with --force-init"

// refuseSecondCluster returns an error if this node seems to have belonged to a cluster.
func (s *Server) refuseSecondCluster(ctx context.Context) error {
	if s.cfg.ForceInit {
		return nil
	}
	if path := s.cfg.InitRecord; path != "" {
		was, err := os.ReadFile(path)
		if err == nil {
			return fmt.Errorf("--init would create a second cluster, because %s says that this node was %s: %s, or delete that file", path, strings.TrimSpace(string(was)), secondClusterRemedy)
		} else if !errors.Is(err, fs.ErrNotExist) {
			return fmt.Errorf("--init-record: %w", err)
		}
	}
	if strings.HasSuffix(s.cfg.Listen, ":0") && s.cfg.Advertise == "" {
		return nil // the system has only just chosen the address
	}
	caller, err := s.store.State().GetLocal(callerRecord)
	if err == nil && len(caller) == 0 {
		if caller, err = s.listenForCluster(ctx); err != nil || caller == nil {
			return err
		}
		err = saveLocal(s.store, callerRecord, caller)
	}
	if err != nil {
		return fmt.Errorf("check for an existing cluster: %w", err)
	}
	return fmt.Errorf("--init would create a second cluster, because %s has called this address: %s", caller, secondClusterRemedy)
}

// listenForCluster describes the first member of a cluster that calls, or returns nil.
func (s *Server) listenForCluster(ctx context.Context) ([]byte, error) {
	listening, cancel := context.WithTimeout(ctx, listenBeforeBootstrap)
	defer cancel()
	var found atomic.Pointer[string]
	note := func(_ any, call grpc.ServerStream) error {
		if member := describeMember(call); member != "" {
			from, _ := peer.FromContext(call.Context())
			found.CompareAndSwap(nil, new(member+" at "+addressHost(from.Addr.String())))
			cancel()
		}
		// Not "waiting to join", on which another node with --init would bootstrap too.
		return errStarting()
	}
	stop, err := s.serveTemporarily(s.auth.NewServer(grpc.UnknownServiceHandler(note)))
	if err != nil {
		return nil, err
	}
	<-listening.Done()
	stop()
	if caller := found.Load(); caller != nil {
		return []byte(*caller), nil
	}
	return nil, ctx.Err()
}

// describeMember names the sender of a call, or returns "" unless that is a member of a cluster.
func describeMember(call grpc.ServerStream) string {
	var cluster, node uint64
	switch method, _ := grpc.MethodFromServerStream(call); method {
	case adminpb.Control_Time_FullMethodName:
		var r adminpb.TimeRequest
		if call.RecvMsg(&r) == nil && r.GetClusterId() != 0 {
			return fmt.Sprintf("a node of cluster %016x", r.GetClusterId())
		}
	case adminpb.Control_Join_FullMethodName:
		var r adminpb.JoinRequest
		if call.RecvMsg(&r) == nil {
			cluster, node = r.GetClusterId(), r.GetNode().GetNodeId()
		}
	default:
		hello := rpc.ReadHello(method, call)
		cluster, node = hello.GetClusterId(), hello.GetNodeId()
	}
	if node == 0 {
		return ""
	}
	return fmt.Sprintf("n%d of cluster %016x", node, cluster)
}

// callSilentMembers keeps calling the members that watchSplitBrain has found silent, so that a node
// with --init at one of their addresses learns of this cluster.
func (n *node) callSilentMembers(
	ctx context.Context, silent *atomic.Pointer[[]*metapb.NodeDescriptor],
) {
	_ = ctxtime.Every(ctx, callSilentEvery, func() { // ends only with ctx
		var calls sync.WaitGroup
		defer calls.Wait()
		for _, member := range *silent.Load() {
			calls.Go(func() {
				_, _ = n.s.checkCluster(ctx, member.GetAddress(), n.cluster, callSilentEvery)
			})
		}
	})
}

// recordInit writes Config.InitRecord, unless it is current.
func (s *Server) recordInit(m *bootInfo) error {
	path, text := s.cfg.InitRecord, fmt.Sprintf("%v of cluster %016x\n", m.node, m.cluster)
	if old, _ := os.ReadFile(path); path == "" || string(old) == text {
		return nil
	}
	if err := atomicfile.Write(path, []byte(text), 0o600, os.Rename); err != nil {
		return fmt.Errorf("--init-record: %w: let the node write there, or choose another file", err)
	}
	return nil
}
