package rangesearch

import (
	"bytes"
	"cmp"
	"slices"
	"strconv"
	"strings"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// filter holds a query, and its text in the forms that are compared with each range.
type filter struct {
	query  *adminpb.RangeSearch
	down   map[uint64]bool
	text   string
	id     uint64 // 0 unless the text is a range ID
	prefix []byte // the text as an internal key
}

func newFilter(query *adminpb.RangeSearch) filter {
	f := filter{
		query: query, down: map[uint64]bool{}, text: string(query.GetText()),
		prefix: kv.UserKey(nil, query.GetText()),
	}
	for _, node := range query.GetDownNodes() {
		f.down[node] = true
	}
	digits := strings.TrimPrefix(f.text, "r")
	if id, err := strconv.ParseUint(digits, 10, 64); err == nil && digits[0] != '0' {
		f.id = id
	}
	return f
}

func (f *filter) matches(info *adminpb.RangeInfo) bool {
	d, node := info.GetDescriptor_(), f.query.GetNode()
	return (node == 0 || d.ReplicaOn(node) != nil) &&
		(!f.query.GetProblems() || f.hasProblem(info)) && f.inSpan(d) && f.matchesText(d)
}

// hasProblem also holds for a dormant range, whose LeaderNode is 0 only if it is unavailable.
func (f *filter) hasProblem(info *adminpb.RangeInfo) bool {
	isDown := func(r *metapb.Replica) bool { return f.down[r.GetNodeId()] }
	return info.GetLeaderNode() == 0 || f.down[info.GetLeaderNode()] ||
		slices.ContainsFunc(info.GetDescriptor_().GetReplicas(), isDown)
}

func (f *filter) inSpan(d *metapb.RangeDescriptor) bool {
	start, end := f.query.GetStart(), f.query.GetEnd()
	return len(start) == 0 || d.GetRangeId() != ids.SystemRange &&
		bytes.Compare(d.GetStart(), end) < 0 && bytes.Compare(start, d.GetEnd()) < 0
}

func (f *filter) matchesText(d *metapb.RangeDescriptor) bool {
	if f.text == "" || f.id == d.GetRangeId() {
		return true
	}
	if d.GetRangeId() == ids.SystemRange {
		return f.text == "system"
	}
	if head, _, ok := kv.CutKeyspaceKey(d.GetStart()); ok {
		return strings.Contains("etcd "+string(head[1:len(head)-1]), f.text)
	}
	return d.Holds(f.prefix) || bytes.HasPrefix(d.GetStart(), f.prefix)
}

// figures are the columns that sort in descending order. Ties are broken by range ID.
var figures = map[string]func(*adminpb.RangeInfo) float64{
	"id": func(*adminpb.RangeInfo) float64 { return 0 },
	"size": func(r *adminpb.RangeInfo) float64 {
		return float64(r.GetStats().GetKeyBytes() + r.GetStats().GetValueBytes())
	},
	"keys":   func(r *adminpb.RangeInfo) float64 { return float64(r.GetStats().GetKeys()) },
	"reads":  (*adminpb.RangeInfo).GetReadsPerSecond,
	"writes": (*adminpb.RangeInfo).GetWritesPerSecond,
}

func order(query *adminpb.RangeSearch) func(a, b *adminpb.RangeInfo) int {
	figure, reverse := figures[query.GetSort()], query.GetReverse()
	return func(a, b *adminpb.RangeInfo) int {
		if reverse {
			a, b = b, a
		}
		da, db := a.GetDescriptor_(), b.GetDescriptor_()
		if figure == nil {
			return bytes.Compare(da.GetStart(), db.GetStart())
		}
		return cmp.Or(cmp.Compare(figure(b), figure(a)),
			cmp.Compare(da.GetRangeId(), db.GetRangeId()))
	}
}
