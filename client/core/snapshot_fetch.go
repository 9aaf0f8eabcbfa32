package core

import (
	"slices"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// A round sends one request to each leader (kv.VerbNodeRead), which is not retried. Whatever that
// does not serve is then requested key by key and span by span, with the same stamps. This handles
// moved leaders, splits, large values, failed nodes and nodes of the previous release.

// nodeRead is the part of a round for one node.
type nodeRead struct {
	node   ids.NodeID
	checks []kv.Check
	places []int32 // the index of each check in the call's
	bytes  int
}

// largeKey is a key whose value has exceeded its share of Request.ResponseLimit.
type largeKey struct{ place, bytes int }

// fetch adds requests to the step. They get keys or, with kv.FlagKeysOnly, check keys and spans.
func (s *snapshot) fetch(checks []kv.Check, flags uint8) {
	c := s.core
	var room [8]nodeRead
	groups := room[:0]
	var last *entry
	var node ids.NodeID
	c.cut(checks, func(i int, e *entry, piece kv.Check) bool {
		if e != last {
			last, node = e, c.leaderOf(e)
		}
		if node == 0 || !c.quietReads() || flags != 0 && s.stamps.Of(node) == 0 {
			s.fetchOne(i, piece, flags, s.share(1))
			return true
		}
		at := slices.IndexFunc(groups, func(g nodeRead) bool { return g.node == node })
		if at < 0 {
			size := min(len(checks)-i, 3*len(checks)/(2*len(c.stamps)+1)+1, kv.MaxNodeReadChecks)
			at, groups = len(groups), append(groups, nodeRead{
				node: node, checks: make([]kv.Check, 0, size), places: make([]int32, 0, size),
			})
		}
		g := &groups[at]
		g.checks, g.places = append(g.checks, piece), append(g.places, int32(i))
		g.bytes += len(piece.Key) + len(piece.End)
		if len(g.checks) == kv.MaxNodeReadChecks || g.bytes >= maxCheckBytes {
			s.fetchFromNode(*g, flags)
			groups = slices.Delete(groups, at, at+1)
		}
		return true
	})
	for _, g := range groups {
		s.fetchFromNode(g, flags)
	}
}

// share returns the response limit for n of the call's keys, or 0 for no limit.
func (s *snapshot) share(n int) uint32 {
	if s.req.ResponseLimit == 0 || len(s.req.Checks) == 0 {
		return 0
	}
	return uint32(max(int64(s.req.ResponseLimit)*int64(n)/int64(len(s.req.Checks)), 1))
}

func (s *snapshot) fetchFromNode(g nodeRead, flags uint8) {
	if len(g.checks) == 1 && flags == 0 {
		s.fetchOne(int(g.places[0]), g.checks[0], flags, s.share(1))
		return
	}
	call := s.newPart(kv.Request{
		Verb: kv.VerbNodeRead, Flags: flags, Key: g.checks[0].Key, Checks: g.checks,
		Timestamp: s.at,
	})
	if r := &call.Request; flags != 0 {
		r.Stamps, r.Ticket, r.Flags = s.stamps, s.ticket, flags|s.checkFlags()
	} else {
		r.Stamps, r.ResponseLimit = s.readStamps(), s.share(len(g.checks))
	}
	call.node = g.node
	s.start(call, func(part *operation, r *kv.Response) {
		var missed []int
		before := s.bytes
		for i, place := range g.places {
			one, served := r.NodeRead(i)
			if !served {
				missed = append(missed, i)
				continue
			}
			if s.note(part, one.Quiet); flags == 0 {
				s.setRow(int(place), &one)
			}
		}
		limit := part.call.Request.ResponseLimit
		if limit != 0 && len(missed) > 0 {
			limit = uint32(max((int(limit)-(s.bytes-before))/len(missed), 1))
		}
		for _, i := range missed {
			s.fetchOne(int(g.places[i]), g.checks[i], flags, limit)
		}
	})
}

func (s *snapshot) setRow(place int, r *kv.Response) {
	if r.Found {
		s.result.Rows[place] = kv.KeyValue{Value: r.Value, Version: r.Timestamp, Expiry: r.Expiry}
		s.bytes += len(r.Value)
	}
}

// fetchOne is fetch for one key or span.
func (s *snapshot) fetchOne(place int, c kv.Check, flags uint8, limit uint32) {
	if flags != 0 {
		s.start(s.newPart(kv.Request{
			Verb: kv.VerbRefresh, Key: c.Key, End: c.End, Timestamp: s.at, ExpectedVersion: s.at,
			Stamps: s.stamps, Ticket: s.ticket, Flags: s.checkFlags(),
		}), func(part *operation, r *kv.Response) {
			s.note(part, r.Quiet)
			s.noteRefusal(r)
		})
		return
	}
	s.start(s.newPart(kv.Request{
		Verb: kv.VerbGet, Key: c.Key, Timestamp: s.at, Stamps: s.readStamps(), ResponseLimit: limit,
	}), func(part *operation, r *kv.Response) {
		switch {
		case r.Code == kv.CodeOK, r.Code == kv.CodeNotFound:
			s.note(part, r.Quiet)
			s.setRow(place, r)
		case r.NeededBytes() > 0 && limit != 0:
			s.large = append(s.large, largeKey{place, r.NeededBytes()})
		default:
			r.Operation = uint32(place + 1)
			s.fail(r)
		}
	})
}

// readLarge fetches the values that have exceeded their share, if the call's limit has room for
// all. Their sizes at the round's timestamp cannot change.
func (s *snapshot) readLarge() {
	large, total := s.large, s.bytes
	s.large = nil
	for _, k := range large {
		total += k.bytes
	}
	if total > int(s.req.ResponseLimit) {
		s.fail(s.req.ReserveResponse(min(total, 1<<32-1)))
		return
	}
	for _, k := range large {
		s.fetchOne(k.place, s.req.Checks[k.place], 0, uint32(k.bytes))
	}
	s.await((*snapshot).endRound)
}
