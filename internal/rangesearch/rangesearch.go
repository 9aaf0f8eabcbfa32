// Package rangesearch filters, sorts and counts ranges without holding them all. The placement
// driver searches its directory a page at a time, and a tool merges those pages (ops.SearchRanges).
// Only the first matches and a count for each replica set cross the network.
package rangesearch

import (
	"bytes"
	"encoding/binary"
	"slices"

	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// Search accumulates ranges, which must be added in key order. It is not safe for concurrent use.
type Search struct {
	filter
	compare func(a, b *adminpb.RangeInfo) int

	// best holds the first limit matches so far, and others until the next trim.
	best     []*adminpb.RangeInfo
	keyBytes int                // of best
	cutoff   *adminpb.RangeInfo // no match that sorts after it is needed; may be nil

	tally *adminpb.RangeTally
	sets  map[string]*adminpb.ReplicaSetCount
	key   []byte // a buffer for looking up a set
}

// New starts a search.
func New(query *adminpb.RangeSearch) *Search {
	return &Search{
		filter: newFilter(query), compare: order(query), tally: &adminpb.RangeTally{},
		sets: map[string]*adminpb.ReplicaSetCount{},
	}
}

// Add searches a range. It may keep what the fields of info point to, but not info itself, so the
// caller can reuse that.
func (s *Search) Add(info *adminpb.RangeInfo) {
	d := info.GetDescriptor_()
	s.extend(d.GetStart(), d.GetEnd())
	leader := info.GetLeaderNode()
	if info.GetDormant() { // that node only gets the next request
		leader = 0
	}
	s.count(d.GetReplicas(), leader, 1)
	if !s.matches(info) {
		return
	}
	if s.tally.Matched++; s.needs(info) {
		s.keep(&adminpb.RangeInfo{
			Descriptor_: d, LeaderNode: info.GetLeaderNode(), Term: info.GetTerm(),
			Stats: info.GetStats(), CpuMicrosPerSecond: info.GetCpuMicrosPerSecond(),
			ReadsPerSecond: info.GetReadsPerSecond(), WritesPerSecond: info.GetWritesPerSecond(),
			Dormant: info.GetDormant(),
		})
	}
}

// Merge adds a page of the same search, or a plain list of ranges.
func (s *Search) Merge(page *adminpb.ListRangesReply) {
	tally := page.GetTally()
	if tally == nil {
		for _, info := range page.GetRanges() {
			s.Add(info)
		}
		return
	}
	if len(tally.GetEnd()) == 0 {
		return
	}
	if s.extend(tally.GetStart(), tally.GetEnd()); len(tally.GetGapEnd()) > 0 {
		s.tally.GapEnd = tally.GetGapEnd()
	}
	s.tally.Matched += tally.GetMatched()
	for _, set := range tally.GetSets() {
		s.count(set.GetReplicas(), set.GetLeaderNode(), set.GetRanges())
	}
	for _, info := range page.GetRanges() {
		if s.needs(info) {
			s.keep(info)
		}
	}
}

// End returns the end key of the last range so far, or nil.
func (s *Search) End() []byte { return s.tally.GetEnd() }

// Size returns upper bounds for the ranges in the reply, and for the size of their keys.
func (s *Search) Size() (ranges, keyBytes int) { return len(s.best), s.keyBytes }

// Reply ends the search, and returns the first matches and the tally.
func (s *Search) Reply() *adminpb.ListRangesReply {
	s.trim()
	return &adminpb.ListRangesReply{Ranges: s.best, Tally: s.tally}
}

// Total returns the number of ranges that were searched.
func Total(tally *adminpb.RangeTally) (ranges uint64) {
	for _, set := range tally.GetSets() {
		ranges += set.GetRanges()
	}
	return ranges
}

func (s *Search) extend(start, end []byte) {
	switch t := s.tally; {
	case len(t.End) == 0:
		t.Start = start
	case bytes.Compare(start, t.End) > 0:
		t.GapEnd = start
	}
	s.tally.End = end
}

func (s *Search) count(replicas []*metapb.Replica, leader, ranges uint64) {
	s.key = binary.AppendUvarint(s.key[:0], leader)
	for _, r := range replicas {
		s.key = append(binary.AppendUvarint(s.key, r.GetNodeId()), byte(r.GetRole()))
	}
	set := s.sets[string(s.key)]
	if set == nil {
		set = &adminpb.ReplicaSetCount{Replicas: replicas, LeaderNode: leader}
		s.sets[string(s.key)], s.tally.Sets = set, append(s.tally.Sets, set)
	}
	set.Ranges += ranges
}

func (s *Search) needs(match *adminpb.RangeInfo) bool {
	return s.query.GetLimit() > 0 && (s.cutoff == nil || s.compare(match, s.cutoff) < 0)
}

// keep trims only when best has twice the limit, so that a match costs O(log limit) on average.
func (s *Search) keep(match *adminpb.RangeInfo) {
	s.best, s.keyBytes = append(s.best, match), s.keyBytes+keyBytes(match)
	if uint64(len(s.best))/2 >= s.query.GetLimit() {
		s.trim()
	}
}

func (s *Search) trim() {
	slices.SortFunc(s.best, s.compare)
	limit := s.query.GetLimit()
	if uint64(len(s.best)) <= limit {
		return
	}
	for _, dropped := range s.best[limit:] {
		s.keyBytes -= keyBytes(dropped)
	}
	s.best, s.cutoff = s.best[:limit], s.best[limit-1]
}

func keyBytes(info *adminpb.RangeInfo) int {
	return len(info.GetDescriptor_().GetStart()) + len(info.GetDescriptor_().GetEnd())
}
