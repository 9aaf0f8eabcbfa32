package console

import (
	"cmp"
	"encoding/hex"
	"math"
	"net/http"
	"slices"
	"strings"
	"time"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/internal/rangesearch"
	"github.com/flotilla-kv/flotilla/internal/recovery"
	"github.com/flotilla-kv/flotilla/ops"
	"github.com/flotilla-kv/flotilla/ops/observe"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

const (
	rangesInPage = 50
	// rangesInSearch is the step in which the limit of a search grows, so that pages share one.
	rangesInSearch = 10 * rangesInPage
	heatMapRows    = 48
	// livenessMaxAge is how long a status remains evidence of which nodes are down.
	livenessMaxAge = 15 * time.Second
)

// rangeRow is the JSON form of a range. It is the system range, an etcd keyspace, or a span of
// native keys in which an empty bound is unbounded.
type rangeRow struct {
	ID          uint64       `json:"id"`
	System      bool         `json:"system,omitempty"`
	Keyspace    string       `json:"keyspace,omitempty"`
	StartHex    string       `json:"start_hex"`
	EndHex      string       `json:"end_hex"`
	Generation  uint64       `json:"generation"`
	Leader      uint64       `json:"leader"` // 0 if unknown, or if the range is dormant
	Dormant     bool         `json:"dormant,omitempty"`
	Unavailable bool         `json:"unavailable,omitempty"` // it is dormant, and cannot elect a leader
	Replicas    []replicaRow `json:"replicas"`
	NoQuorum    bool         `json:"no_quorum,omitempty"`
	SizeBytes   int64        `json:"size_bytes"`
	Keys        int64        `json:"keys"`
	Reads       float64      `json:"reads_per_second"`
	Writes      float64      `json:"writes_per_second"`
}

type replicaRow struct {
	Node uint64 `json:"node"`
	Role string `json:"role"`
	Down bool   `json:"down,omitempty"`
}

func (s *Server) addRanges() {
	s.AddPage(Page{Name: "ranges", Title: "Ranges", Module: "/assets/ranges.js"})
	s.ranges = &rangeSearches{timeout: s.cfg.Timeout, fetch: s.fetchRanges}
	s.Handle("GET /api/ranges", s.listRanges)
	s.Handle("GET /api/ranges/{id}", s.showRange)
	s.Handle("GET /api/ranges/{id}/explain", s.explainRange)
	s.Handle("GET /api/load", func(r *http.Request) (any, error) {
		window, err := windowParam(r)
		if err != nil {
			return nil, err
		}
		return s.observer.RangeLoad(r.Context(), observe.RangeLoadOptions{
			Window: window, Metric: r.URL.Query().Get("metric"), Rows: heatMapRows,
		})
	})
}

// downNodes returns the nodes that are certainly down. It does not wait for a status, which is slow
// exactly when nodes are down. Every page polls the status, so a recent one usually exists.
func (s *Server) downNodes() (down []uint64) {
	if status := s.status.peek(livenessMaxAge); status != nil {
		for _, n := range status.Nodes {
			if !n.Live && !n.CutOff && !n.ComingBack && !n.DiskStalled {
				down = append(down, n.ID)
			}
		}
	}
	return down
}

func newRangeRow(info *adminpb.RangeInfo, down []uint64) rangeRow {
	d, stats := info.GetDescriptor_(), info.GetStats()
	row := rangeRow{
		ID: d.GetRangeId(), System: d.GetRangeId() == ids.SystemRange,
		Generation: d.GetGeneration(), Leader: ops.LeaderOf(info), Replicas: []replicaRow{},
		Dormant:   info.GetDormant(),
		NoQuorum:  len(down) > 0 && recovery.LacksQuorumWithout(d, down),
		SizeBytes: stats.GetKeyBytes() + stats.GetValueBytes(), Keys: stats.GetKeys(),
		Reads: info.GetReadsPerSecond(), Writes: info.GetWritesPerSecond(),
	}
	if head, _, ok := kv.CutKeyspaceKey(d.GetStart()); ok {
		row.Keyspace = string(head[1 : len(head)-1])
	} else if !row.System && len(d.GetStart()) > 0 && len(d.GetEnd()) > 0 {
		row.StartHex = hex.EncodeToString(d.GetStart()[1:])
		row.EndHex = hex.EncodeToString(d.GetEnd()[1:])
	}
	row.Unavailable = row.Dormant && (row.NoQuorum || info.GetLeaderNode() == 0)
	if row.NoQuorum || slices.Contains(down, row.Leader) {
		row.Leader = 0
	}
	for _, r := range d.GetReplicas() {
		role := strings.ToLower(strings.TrimPrefix(r.GetRole().String(), "REPLICA_ROLE_"))
		row.Replicas = append(row.Replicas, replicaRow{
			Node: r.GetNodeId(), Role: strings.ReplaceAll(role, "_", "-"),
			Down: slices.Contains(down, r.GetNodeId()),
		})
	}
	return row
}

// rangePage is one page of the ranges that match a request's filters.
type rangePage struct {
	Ranges  []rangeRow `json:"ranges"`
	Offset  int        `json:"offset"`
	Limit   int        `json:"limit"`
	Matched int        `json:"matched"`
	// The remaining fields ignore the filters.
	Total   int                    `json:"total"`
	Partial bool                   `json:"partial"`
	Nodes   map[uint64]*nodeCounts `json:"nodes"`
}

type nodeCounts struct {
	Replicas int  `json:"replicas"`
	Leaders  int  `json:"leaders"`
	Down     bool `json:"down"`
}

func (s *Server) listRanges(r *http.Request) (any, error) {
	p, query := numberParams{r: r}, r.URL.Query()
	node, offset := p.get("node", 0), p.get("offset", 0)
	start, end, err := spanFilter(r)
	if err := cmp.Or(p.err, err); err != nil {
		return nil, err
	}
	down := s.downNodes()
	found, err := s.ranges.get(r.Context(), &adminpb.RangeSearch{
		Limit: ((min(offset, math.MaxInt32)+rangesInPage)/rangesInSearch + 1) * rangesInSearch,
		Sort:  strings.ToValidUTF8(query.Get("sort"), "?"), Reverse: query.Has("reverse"),
		Node: node, Problems: query.Has("problems"), DownNodes: down,
		Text: []byte(query.Get("q")), Start: start, End: end,
	})
	if err != nil {
		return nil, err
	}
	tally, matches := found.reply.GetTally(), found.reply.GetRanges()
	page := &rangePage{
		Ranges: []rangeRow{}, Limit: rangesInPage, Matched: int(tally.GetMatched()),
		Total: int(rangesearch.Total(tally)), Partial: found.partial,
		Nodes: map[uint64]*nodeCounts{},
	}
	for _, set := range tally.GetSets() {
		page.count(set, down)
	}
	page.Offset = int(min(offset, uint64(max(0, len(matches)-1)/rangesInPage*rangesInPage)))
	for _, info := range matches[page.Offset:min(len(matches), page.Offset+rangesInPage)] {
		page.Ranges = append(page.Ranges, newRangeRow(info, down))
	}
	return page, nil
}

func (p *rangePage) count(set *adminpb.ReplicaSetCount, down []uint64) {
	row := newRangeRow(&adminpb.RangeInfo{
		Descriptor_: &metapb.RangeDescriptor{Replicas: set.GetReplicas()},
		LeaderNode:  set.GetLeaderNode(),
	}, down)
	for _, replica := range row.Replicas {
		if p.Nodes[replica.Node] == nil {
			p.Nodes[replica.Node] = &nodeCounts{Down: replica.Down}
		}
		p.Nodes[replica.Node].Replicas += int(set.GetRanges())
		if replica.Node == row.Leader {
			p.Nodes[replica.Node].Leaders += int(set.GetRanges())
		}
	}
}

// spanFilter returns the span that the parameters of a link select: a native key, a span of native
// keys, or a span of keyspaces. start is nil if they select none.
func spanFilter(r *http.Request) (start, end []byte, err error) {
	query := r.URL.Query()
	key, err1 := HexParam(r, "key")
	from, err2 := HexParam(r, "start")
	to, err3 := HexParam(r, "end")
	end = []byte{kv.EndPrefix}
	switch name := query.Get("keyspace"); {
	case name != "":
		start = kv.KeyspaceHead(name)
		end = kv.KeyspaceEnd(kv.KeyspaceHead(cmp.Or(query.Get("last"), name)))
	case len(key) > 0:
		start, end = kv.UserKey(nil, key), append(kv.UserKey(nil, key), 0)
	case len(to) > 0:
		start, end = kv.UserKey(nil, from), kv.UserKey(nil, to)
	case len(from) > 0:
		start = kv.UserKey(nil, from)
	}
	return start, end, cmp.Or(err1, err2, err3)
}
