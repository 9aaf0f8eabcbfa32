package observe

import (
	"cmp"
	"context"
	"slices"

	"google.golang.org/grpc"

	"github.com/flotilla-kv/flotilla/proto/activitypb"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// minKeysPerNode is the fewest keys requested from a node. A key's rate may be spread over several
// nodes, so each must list more than the report keeps.
const minKeysPerNode = 100

// HotOptions configures Hot.
type HotOptions struct {
	Limit int // 0: all that the nodes list
	// Start and End select a span of native keys. An empty End is unbounded.
	Start, End []byte
	Keyspace   string // selects an etcd keyspace instead
}

// Hot lists the keys with the most requests in the last ten seconds.
type Hot struct {
	Coverage
	Keys []HotKey `json:"keys"` // hottest first
	// Contended lists the keys on which commits wait or conflict, worst first.
	Contended []ContendedKey `json:"contended_keys,omitempty"`
}

// HotKey holds a key's rates, which are estimated from a sample.
type HotKey struct {
	Key
	Requests float64  `json:"requests_per_second"`
	Reads    float64  `json:"reads_per_second"`
	Writes   float64  `json:"writes_per_second"`
	Range    uint64   `json:"range,omitempty"`
	Nodes    []uint64 `json:"nodes"` // that received the requests
}

// Hot reports the hottest keys that the caller may read.
func (o *Observer) Hot(ctx context.Context, opts HotOptions) (*Hot, error) {
	m, err := o.members(ctx)
	if err != nil {
		return nil, err
	}
	return o.hot(ctx, m, opts)
}

func (o *Observer) hot(ctx context.Context, m membership, opts HotOptions) (*Hot, error) {
	start, end := internalSpan(opts.Start, opts.End, opts.Keyspace)
	replies, cov, err := gather(ctx, o, m, func(
		ctx context.Context, conn grpc.ClientConnInterface, node uint64,
	) (*activitypb.HotKeysReply, error) {
		return activitypb.NewRequestsClient(conn).HotKeys(ctx, &activitypb.HotKeysRequest{
			NodeId: node, Limit: uint32(max(opts.Limit, minKeysPerNode)), Start: start, End: end,
		})
	})
	if err != nil {
		return nil, err
	}
	return &Hot{
		Coverage: cov, Keys: first(mergeHot(replies), opts.Limit),
		Contended: first(mergeContended(replies), opts.Limit),
	}, nil
}

// internalSpan returns the internal keys of a selection, or nil if it selects everything.
func internalSpan(start, end []byte, keyspace string) (from, to []byte) {
	switch {
	case keyspace != "":
		head := kv.KeyspaceHead(keyspace)
		return head, kv.KeyspaceEnd(head)
	case len(end) > 0:
		return append([]byte{kv.UserPrefix}, start...), append([]byte{kv.UserPrefix}, end...)
	case len(start) > 0:
		return append([]byte{kv.UserPrefix}, start...), []byte{kv.EndPrefix}
	}
	return nil, nil
}

// mergeHot adds up each key's rates. All nodes use the same window, so a key is not counted twice
// after its leader has moved.
func mergeHot(replies []*activitypb.HotKeysReply) (keys []HotKey) {
	index := map[uint64]int{}
	for _, r := range replies {
		for _, k := range r.GetKeys() {
			i, seen := index[k.GetKey().GetHash()]
			if !seen {
				i, keys = len(keys), append(keys, HotKey{Key: keyOf(k.GetKey())})
				index[k.GetKey().GetHash()] = i
			}
			h := &keys[i]
			h.Reads = round(h.Reads + k.GetReadsPerSecond())
			h.Writes = round(h.Writes + k.GetWritesPerSecond())
			h.Requests = round(h.Reads + h.Writes)
			h.Range, h.Nodes = cmp.Or(h.Range, k.GetRangeId()), append(h.Nodes, r.GetNodeId())
		}
	}
	slices.SortFunc(keys, func(a, b HotKey) int {
		return cmp.Or(cmp.Compare(b.Requests, a.Requests), cmp.Compare(a.Label, b.Label))
	})
	return keys
}
