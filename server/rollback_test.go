package server

import (
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/metapb"
	"github.com/flotilla-kv/flotilla/store"
)

// A supervisor keeps starting an old copy of a node's disk at another address. The peers refuse it
// each time, and must record neither its address nor its incarnation, so that the real node can
// rejoin and vote.
func TestARefusedDiskCopyLeavesNoTraceOnPeers(t *testing.T) {
	t.Parallel()
	nodes := startNodes(t, 3)
	first, original, third := nodes[0], nodes[1], nodes[2]
	first.healthy(t, 3, 0)
	original = copyIsRefused(t, original, first, third)
	first.healthy(t, 3, 0)
	third.end()
	eventually(t, "the node and another one write", func(ctx context.Context) error {
		return write(ctx, first, original)
	})
	first.knowsAddressOf(t, original)
	original.knowsAddressOf(t, original)
}

// The driver may run on a node that shares no range with the copied node, and so does not know its
// store position. The copy must not report to it before the peers that can detect the rollback have
// answered.
func TestACopiedDiskNeverReachesADriverThatCannotDetectIt(t *testing.T) {
	t.Parallel()
	nodes := startNodes(t, 3)
	first, original := nodes[0], nodes[2]
	first.healthy(t, 3, 0)
	eventually(t, "placement is paused", func(ctx context.Context) error {
		_, err := first.Pause(ctx, &adminpb.PauseRequest{Paused: true, By: "a test"})
		return err
	})
	eventually(t, "the replication factor is 1", func(ctx context.Context) error {
		old, err := first.GetRules(ctx, &adminpb.GetRulesRequest{})
		if err != nil {
			return err
		}
		_, err = first.SetRules(ctx, &adminpb.SetRulesRequest{Rules: &metapb.RuleSet{
			Version: old.GetRules().GetVersion(),
			Rules:   []*metapb.Rule{{Name: "default", Replicas: 1}},
		}})
		return err
	})
	first.relocate(t, systemID, 1)
	driver := startNode(t, nodes, stableLeases, fastPlacement)
	first.relocate(t, systemID, 4)
	if known, err := driver.n.store.Identity().PeerPosition(3); err != nil || known.Incarnation != 0 {
		t.Fatalf("n4 knows the store position of n3: %v, %v", known, err)
	}
	eventually(t, "n4 is the only driver candidate of n3", func(context.Context) error {
		if asks := original.n.registry.DriverCandidates(0); !slices.Equal(asks, []ids.NodeID{4}) {
			return fmt.Errorf("the candidates are %v", asks)
		}
		return nil
	})
	original = copyIsRefused(t, original, first, nodes[1])
	for _, r := range []*testNode{first, driver} {
		r.knowsAddressOf(t, original)
	}
}

// relocate moves a range to the given nodes, with the first one as its leader.
func (r *testNode) relocate(t *testing.T, id ids.RangeID, nodes ...uint64) {
	t.Helper()
	eventually(t, fmt.Sprintf("%v is on %v", id, nodes), func(ctx context.Context) error {
		_, err := r.Operate(ctx, &adminpb.OperateRequest{RangeId: uint64(id),
			What: &adminpb.OperateRequest_Relocate{Relocate: &adminpb.Relocate{Nodes: nodes}}})
		shown, showErr := r.ShowRange(ctx, &adminpb.ShowRangeRequest{RangeId: uint64(id)})
		var on []uint64
		for _, p := range shown.GetRange().GetDescriptor_().GetReplicas() {
			on = append(on, p.GetNodeId())
		}
		want := slices.Sorted(slices.Values(nodes))
		if slices.Sort(on); showErr == nil && slices.Equal(on, want) &&
			shown.GetRange().GetLeaderNode() == nodes[0] {
			return nil
		}
		return fmt.Errorf("%v, led by n%d: %w", on, shown.GetRange().GetLeaderNode(),
			errors.Join(err, showErr, errors.New("not yet")))
	})
}

// knowsAddressOf waits until r has the current address of other.
func (r *testNode) knowsAddressOf(t *testing.T, other *testNode) {
	t.Helper()
	eventually(t, "its address is known", func(context.Context) error {
		if at, _ := r.n.registry.Address(other.n.self); at != other.cfg.Listen {
			return fmt.Errorf("%v has %v at %s, want %s", r.n.self, other.n.self, at,
				other.cfg.Listen)
		}
		return nil
	})
}

func write(ctx context.Context, nodes ...*testNode) error {
	var at []string
	for _, r := range nodes {
		at = append(at, r.cfg.Listen)
	}
	c, err := client.Open(ctx, at)
	if err != nil {
		return err
	}
	defer c.Close()
	_, err = c.Put(ctx, []byte("k"), []byte("v"))
	return err
}

// copyIsRefused stops a node, starts an old copy of its disk several times, and waits each time for
// one of the given peers to refuse it. It then restarts the original.
func copyIsRefused(t *testing.T, original *testNode, who ...*testNode) *testNode {
	t.Helper()
	original.end()
	copied := t.TempDir()
	if err := os.CopyFS(copied, os.DirFS(original.cfg.Data)); err != nil {
		t.Fatal(err)
	}
	original = run(t, original.cfg)
	eventually(t, "a write that the copy lacks", func(ctx context.Context) error {
		return write(ctx, who...)
	})
	eventually(t, "the peers know the node's store position", func(context.Context) error {
		self := original.n.store.Identity().Record()
		for _, r := range who {
			known, err := r.n.store.Identity().PeerPosition(self.Node)
			if err != nil || known.Incarnation != self.Incarnation ||
				known.Position < original.n.store.Position() {
				return fmt.Errorf("%v knows of %v: %w", r.n.self, known, err)
			}
		}
		return nil
	})
	original.end()
	cfg := original.cfg
	cfg.handshakeClock = stoppedClock // the peers are up, so they will respond
	cfg.Data, cfg.Listen, cfg.HTTP = copied, "127.0.0.1:0", "127.0.0.1:0"
	for range 5 {
		began := time.Now()
		again := run(t, cfg)
		eventually(t, "the copy is refused", func(context.Context) error {
			for _, r := range who {
				if r.n.refused.Recent(original.n.self, time.Now()).At.After(began) {
					return nil
				}
			}
			return errors.New("not yet")
		})
		again.end()
	}
	return run(t, original.cfg)
}

// Reports, joins and join replies get the same rollback check as stream handshakes.
func TestARolledBackNodeCannotChangeItsAddress(t *testing.T) {
	t.Parallel()
	at := func(incarnation uint64, address string) *metapb.NodeDescriptor {
		return &metapb.NodeDescriptor{NodeId: 2, StoreId: 20, Life: incarnation, Nonce: incarnation,
			Address: address}
	}
	began := func(incarnation, position uint64) []*metapb.Beginning {
		return []*metapb.Beginning{{Life: incarnation, Position: position}}
	}
	for name, tell := range map[string]func(*node, *metapb.NodeDescriptor, []*metapb.Beginning) error{
		"a report": func(n *node, d *metapb.NodeDescriptor, b []*metapb.Beginning) error {
			_, err := (&controlService{n: n}).Report(t.Context(),
				&metapb.NodeReport{Node: d, Beginnings: b})
			return err
		},
		"a join": func(n *node, d *metapb.NodeDescriptor, b []*metapb.Beginning) error {
			_, err := (&controlService{n: n}).Join(t.Context(),
				&adminpb.JoinRequest{ClusterId: n.cluster, Node: d, Beginnings: b})
			return err
		},
		"an answer": func(n *node, d *metapb.NodeDescriptor, b []*metapb.Beginning) error {
			n.cfg.Join = []string{serveControl(t, joinStub{reply: &adminpb.JoinReply{
				ClusterId: n.cluster, RedirectNode: 3, FromNode: 2, Beginnings: b,
				Nodes: []*metapb.NodeDescriptor{d},
			}})}
			n.reporter.discover(t.Context())
			return nil
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			n := discoveringNode(t)
			noErrors(t, n.registry.Update([]*metapb.NodeDescriptor{at(5, "here")}, nil))
			n.s.store.Identity().RecordPeerPosition(2, store.IncarnationStart{Incarnation: 5, Position: 100})
			err := tell(n, at(9, "a copy"), began(6, 90))
			if got, _ := n.registry.Address(2); got != "here" {
				t.Errorf("an old disk copy changed the address of n2 to %q", got)
			}
			if name != "an answer" && status.Code(err) != codes.DataLoss {
				t.Errorf("the disk copy got %v", err)
			}
		})
	}
}
