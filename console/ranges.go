package console

import (
	"bytes"
	"cmp"
	"context"
	"encoding/hex"
	"net/http"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/internal/recovery"
	"github.com/flotilla-kv/flotilla/ops"
	"github.com/flotilla-kv/flotilla/ops/observe"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

const (
	rangesMaxAge = 2 * time.Second
	rangesInPage = 50
	heatMapRows  = 48
	// listTimeout limits the wait for one page from the placement driver, which may not exist.
	listTimeout = 3 * time.Second
	// livenessMaxAge is how long a status remains evidence of which nodes are down.
	livenessMaxAge = 15 * time.Second
)

// rangeRow is the JSON form of a range. It is the system range, an etcd keyspace, or a span of
// native keys in which an empty bound is unbounded.
type rangeRow struct {
	ID         uint64       `json:"id"`
	System     bool         `json:"system,omitempty"`
	Keyspace   string       `json:"keyspace,omitempty"`
	StartHex   string       `json:"start_hex"`
	EndHex     string       `json:"end_hex"`
	Generation uint64       `json:"generation"`
	Leader     uint64       `json:"leader"` // 0 if unknown
	Replicas   []replicaRow `json:"replicas"`
	NoQuorum   bool         `json:"no_quorum,omitempty"`
	SizeBytes  int64        `json:"size_bytes"`
	Keys       int64        `json:"keys"`
	Reads      float64      `json:"reads_per_second"`
	Writes     float64      `json:"writes_per_second"`
}

type replicaRow struct {
	Node uint64 `json:"node"`
	Role string `json:"role"`
	Down bool   `json:"down,omitempty"`
}

// rangeList holds the ranges in key order. If partial is set, they are only one node's replicas.
type rangeList struct {
	ranges  []*adminpb.RangeInfo
	partial bool
}

func (s *Server) addRanges() {
	s.AddPage(Page{Name: "ranges", Title: "Ranges", Module: "/assets/ranges.js"})
	s.ranges = &cache[rangeList]{maxAge: rangesMaxAge, timeout: s.cfg.Timeout, fetch: s.fetchRanges}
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

// fetchRanges lists the ranges that the placement driver knows. Without a driver, it lists a node's
// own replicas.
func (s *Server) fetchRanges(ctx context.Context) (*rangeList, error) {
	request := &adminpb.ListRangesRequest{}
	if status := s.status.peek(livenessMaxAge); status == nil || status.Ranges > 0 {
		conn := ops.Conn{Client: s.cfg.Client, Timeout: ops.Extend(s.cfg.Client, listTimeout)}
		all, err := conn.Ranges(ctx, request)
		if err == nil || describe(err).status != http.StatusServiceUnavailable {
			return &rangeList{ranges: all}, err
		}
	}
	request.Start = []byte{kv.SystemPrefix}
	all, err := ops.ListPages(request, func() (*adminpb.ListRangesReply, error) {
		reply, err := ops.Call(ctx, s.cfg.Client, adminpb.AdminClient.Lookup,
			&adminpb.LookupRequest{Start: request.GetStart(), End: []byte{kv.EndPrefix}})
		return &adminpb.ListRangesReply{Ranges: reply.GetRanges()}, err
	})
	if len(all) == 0 && err != nil {
		return nil, err
	}
	return &rangeList{ranges: all, partial: true}, nil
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
		Generation: d.GetGeneration(), Leader: info.GetLeaderNode(), Replicas: []replicaRow{},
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

func (r *rangeRow) hasProblem() bool {
	return r.Leader == 0 ||
		slices.ContainsFunc(r.Replicas, func(p replicaRow) bool { return p.Down })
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
	inSpan, err := spanFilter(r)
	if err := cmp.Or(p.err, err); err != nil {
		return nil, err
	}
	list, err := s.ranges.get(r.Context())
	if err != nil {
		return nil, err
	}
	page := &rangePage{
		Ranges: []rangeRow{}, Limit: rangesInPage, Total: len(list.ranges), Partial: list.partial,
		Nodes: map[uint64]*nodeCounts{},
	}
	down, search, problemsOnly := s.downNodes(), query.Get("q"), query.Has("problems")
	for _, info := range list.ranges {
		row := newRangeRow(info, down)
		page.count(&row)
		onNode := slices.ContainsFunc(row.Replicas,
			func(p replicaRow) bool { return p.Node == node })
		if (node == 0 || onNode) && (!problemsOnly || row.hasProblem()) &&
			inSpan(info.GetDescriptor_()) && row.matches(info.GetDescriptor_(), search) {
			page.Ranges = append(page.Ranges, row)
		}
	}
	sortRanges(page.Ranges, query.Get("sort"))
	if query.Has("reverse") {
		slices.Reverse(page.Ranges)
	}
	page.Matched = len(page.Ranges)
	page.Offset = int(min(offset, uint64(max(0, page.Matched-1)/rangesInPage*rangesInPage)))
	page.Ranges = page.Ranges[page.Offset:min(page.Matched, page.Offset+rangesInPage)]
	return page, nil
}

func (p *rangePage) count(row *rangeRow) {
	for _, replica := range row.Replicas {
		if p.Nodes[replica.Node] == nil {
			p.Nodes[replica.Node] = &nodeCounts{Down: replica.Down}
		}
		p.Nodes[replica.Node].Replicas++
		if replica.Node == row.Leader {
			p.Nodes[replica.Node].Leaders++
		}
	}
}

// spanFilter selects ranges by the parameters of a link: a native key, a span of native keys, or a
// span of keyspaces.
func spanFilter(r *http.Request) (func(*metapb.RangeDescriptor) bool, error) {
	query := r.URL.Query()
	key, err1 := HexParam(r, "key")
	from, err2 := HexParam(r, "start")
	to, err3 := HexParam(r, "end")
	var start []byte
	end := []byte{kv.EndPrefix}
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
	return func(d *metapb.RangeDescriptor) bool {
		return start == nil || d.GetRangeId() != ids.SystemRange &&
			bytes.Compare(d.GetStart(), end) < 0 && bytes.Compare(start, d.GetEnd()) < 0
	}, cmp.Or(err1, err2, err3)
}

// matches reports whether text is the range's ID, part of its keyspace's name, or the prefix of a
// key that it would hold.
func (r *rangeRow) matches(d *metapb.RangeDescriptor, text string) bool {
	id := strconv.FormatUint(r.ID, 10)
	switch {
	case text == "" || text == id || text == "r"+id:
		return true
	case r.System:
		return text == "system"
	case r.Keyspace != "":
		return strings.Contains("etcd "+r.Keyspace, text)
	}
	key := kv.UserKey(nil, []byte(text))
	return d.Holds(key) || bytes.HasPrefix(d.GetStart(), key)
}

// sortRanges sorts by ascending ID, or by a descending figure. Any other name keeps the key order.
func sortRanges(rows []rangeRow, column string) {
	value := map[string]func(*rangeRow) float64{
		"id":     func(r *rangeRow) float64 { return -float64(r.ID) },
		"size":   func(r *rangeRow) float64 { return float64(r.SizeBytes) },
		"keys":   func(r *rangeRow) float64 { return float64(r.Keys) },
		"reads":  func(r *rangeRow) float64 { return r.Reads },
		"writes": func(r *rangeRow) float64 { return r.Writes },
	}[column]
	if value != nil {
		slices.SortFunc(rows, func(a, b rangeRow) int {
			return cmp.Or(cmp.Compare(value(&b), value(&a)), cmp.Compare(a.ID, b.ID))
		})
	}
}
