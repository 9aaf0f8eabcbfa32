package placement

import (
	"bytes"

	"github.com/flotilla-kv/flotilla/proto/adminpb"
)

// listFolded is List for a request with FoldDormant.
func (d *Driver) listFolded(start, end []byte) *adminpb.ListRangesReply {
	folded := &adminpb.FoldedRanges{}
	reply, sampled := &adminpb.ListRangesReply{Folded: folded}, map[*replicaSet]bool{}
	visited, keyBytes := 0, 0
	d.cluster.dir.overlapped(start, end, func(r *rangeState) bool {
		folded.Gap = folded.Gap || bytes.Compare(r.desc.GetStart(), start) > 0
		start, folded.End = r.desc.GetEnd(), r.desc.GetEnd()
		if !r.dormant || !sampled[r.set] {
			sampled[r.set], reply.Ranges = true, append(reply.Ranges, d.cluster.info(r))
			keyBytes += len(r.desc.GetStart()) + len(r.desc.GetEnd())
		}
		visited++
		return visited < MaxSearched && len(reply.Ranges) < MaxList && keyBytes < maxListKeyBytes
	})
	return reply
}
