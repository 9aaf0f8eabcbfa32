package kv

import (
	"encoding/binary"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/ids"
)

// ClocksMode, the Limit of a VerbCollectClocks request, selects the request's part in the protocol
// of client/core/clocks.go.
type ClocksMode uint32

// The modes. The response to all but ClocksPing is that of Collected.
const (
	// ClocksCollect asks any node for a view's snapshot.
	ClocksCollect ClocksMode = 0
	// ClocksPing asks for the stamp of the response's frame. The placement driver's node responds
	// with NodeList.
	ClocksPing ClocksMode = 1
	// ClocksDelegate is ClocksCollect from another node. Only the driver's node accepts it.
	ClocksDelegate ClocksMode = 2
	// ClocksHere is never sent: it makes a client's core collect the clocks itself.
	ClocksHere ClocksMode = 3
)

// CollectClocks returns a VerbCollectClocks request. Its key is only there to be valid.
func CollectClocks(mode ClocksMode) *Request {
	return &Request{Verb: VerbCollectClocks, Key: []byte{UserPrefix}, Limit: uint32(mode)}
}

// ClocksMode returns the mode of a VerbCollectClocks request.
func (r *Request) ClocksMode() ClocksMode { return ClocksMode(r.Limit) }

// Collected returns the response with a view's snapshot. Outside the uncovered spans, which are
// sorted, the snapshot has every write that was acknowledged before the request was made.
func Collected(at hlc.Timestamp, uncovered []Check) *Response {
	r := &Response{Timestamp: at}
	for _, span := range uncovered {
		r.Rows = append(r.Rows, KeyValue{Key: span.Key, Value: span.End})
	}
	return r
}

// Spans returns the uncovered spans of Collected, or the covered ones of VerbNodeTimestamp.
func (r *Response) Spans() (spans []Check) {
	for _, row := range r.Rows {
		spans = append(spans, Check{Key: row.Key, End: row.Value})
	}
	return spans
}

// NodeList returns the driver's response to ClocksPing. Every quorum of every range has more than
// spare members, all of which are among the nodes.
func NodeList(nodes []ids.NodeID, spare int) *Response {
	r := &Response{Found: true, Count: uint32(spare)}
	for _, n := range nodes {
		r.Value = binary.AppendUvarint(r.Value, uint64(n))
	}
	return r
}

// ListedNodes returns the arguments of NodeList, or no nodes if r is another response.
func (r *Response) ListedNodes() (nodes []ids.NodeID, spare int) {
	for rest := r.Value; r.Found && len(rest) > 0; {
		n, size := binary.Uvarint(rest)
		if size <= 0 {
			return nil, 0
		}
		nodes, rest = append(nodes, ids.NodeID(n)), rest[size:]
	}
	return nodes, int(r.Count)
}
