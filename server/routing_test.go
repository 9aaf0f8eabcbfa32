package server

import (
	"bytes"
	"context"
	"fmt"
	"slices"
	"testing"

	"google.golang.org/protobuf/proto"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/proto/metapb"
	"github.com/flotilla-kv/flotilla/test/wait"
)

// Each node vouches for the part of a span that it leads, and for nothing else.
func TestNodeTimestampsTileTheSpan(t *testing.T) {
	t.Parallel()
	nodes := startCluster(t, 3)
	nodes[0].split(t, 8)
	nodes[0].healthy(t, 3, 0)
	written, err := nodes[0].open(t).Put(t.Context(), []byte("k05"), nil)
	noErrors(t, err)
	start, end := userKey("k01/inside"), userKey("k06/inside")
	eventually(t, "the nodes' spans to tile the span", func(context.Context) error {
		var rows []kv.KeyValue
		var highest hlc.Timestamp
		for _, n := range nodes {
			answers := make(chan *kv.Response, 1)
			n.n.table.Submit(&kv.Request{Verb: kv.VerbNodeTimestamp, Key: start, End: end},
				func(r *kv.Response) { answers <- r })
			r := wait.Receive(t, "the response", answers)
			rows, highest = append(rows, r.Rows...), max(highest, r.Timestamp)
		}
		slices.SortFunc(rows, func(a, b kv.KeyValue) int { return bytes.Compare(a.Key, b.Key) })
		at := start
		for _, row := range rows {
			if !bytes.Equal(row.Key, at) { // a leader is moving
				return fmt.Errorf("%q follows %q", row.Key, at)
			}
			at = row.Value
		}
		if !bytes.Equal(at, end) || highest < hlc.Timestamp(written) {
			return fmt.Errorf("the spans end at %q, and hold for %v", at, highest)
		}
		return nil
	})
}

// A node without replicas answers clients from its cache, also when no driver is left. A client that
// has found a route to be stale gets an error, so that it tries another node.
func TestLookupsAreCached(t *testing.T) {
	t.Parallel()
	single := func(cfg *Config) { cfg.ReplicationFactor = 1 }
	first := startNode(t, nil, single)
	other := startNode(t, []*testNode{first}, single)
	system := []byte{kv.SystemPrefix} // its range is never rebalanced
	eventually(t, "a lookup", func(ctx context.Context) error {
		_, err := other.Lookup(ctx, &adminpb.LookupRequest{Start: system})
		return err
	})
	first.server.skipHandover.Store(true)
	first.end()
	for _, accepts := range []bool{true, false} {
		reply, err := other.Lookup(t.Context(), &adminpb.LookupRequest{Start: system, AcceptCached: accepts})
		if found := len(reply.GetRanges()) == 1 && len(reply.GetNodes()) == 1; found != accepts {
			t.Errorf("AcceptCached is %v: got %v, %v", accepts, reply, err)
		}
	}
}

// A new driver learns some ranges before others. A node that has a route must answer with it, and
// not with the ranges that the driver knows further on.
func TestLookupsFallBackAtAGapInTheDirectory(t *testing.T) {
	t.Parallel()
	node := startNode(t, nil, func(cfg *Config) { cfg.ReplicationFactor = 1 })
	node.split(t, 4)
	key := userKey("k02")
	d, _, _ := node.n.table.Route(key)
	rest := proto.CloneOf(d) // it displaces d, and leaves a gap at key
	rest.Start, rest.Generation = userKey("k02/rest"), d.GetGeneration()+1
	_, err := node.n.driver.Report(t.Context(), &metapb.NodeReport{
		Node: node.n.s.descriptor(node.n.self), Facts: []*metapb.RangeFact{{Descriptor_: rest}},
	})
	noErrors(t, err)
	reply, err := node.Lookup(t.Context(),
		&adminpb.LookupRequest{Start: key, End: []byte{kv.EndPrefix}, Limit: 64})
	noErrors(t, err)
	if got := reply.GetRanges()[0].GetDescriptor_(); !got.Holds(key) {
		t.Errorf("the answer for %q begins with %v", key, got)
	}
}
