package auth

import (
	"bytes"

	"google.golang.org/protobuf/proto"

	"github.com/flotilla-kv/flotilla/internal/access"
	"github.com/flotilla-kv/flotilla/placement/rules"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/proto/metapb"
	"github.com/flotilla-kv/flotilla/server/kvservice"
)

// redact removes what the caller may not see from a reply: range boundaries, which are other users'
// keys, and statistics about other users' data.
func redact(reply, req any, perms *access.Set) any {
	if perms.Global()&access.Admin != 0 {
		return reply
	}
	switch r := reply.(type) {
	case *adminpb.LookupReply:
		return redactLookup(r, req.(*adminpb.LookupRequest), perms)
	case *adminpb.StatusReply:
		out := &adminpb.StatusReply{
			ClusterId: r.GetClusterId(), AnsweredBy: r.GetAnsweredBy(), Ready: r.GetReady(),
		}
		for _, n := range r.GetNodes() {
			out.Nodes = append(out.Nodes, &adminpb.NodeStatus{Node: n.GetNode(), Live: n.GetLive()})
		}
		return out
	case *adminpb.ListRangesReply:
		out := &adminpb.ListRangesReply{}
		for _, info := range r.GetRanges() {
			if d, ok := clip(info.GetDescriptor_(), perms); ok {
				out.Ranges = append(out.Ranges, &adminpb.RangeInfo{
					Descriptor_: d, LeaderNode: info.GetLeaderNode(), Dormant: info.GetDormant(),
				})
			}
		}
		return out
	case *adminpb.UsageReply:
		out := &adminpb.UsageReply{Redacted: true}
		for _, u := range r.GetPrefixes() {
			if perms.Span(rules.Span(u.GetPrefix()))&access.Read != 0 {
				out.Prefixes = append(out.Prefixes, u)
			}
		}
		return out
	case *adminpb.SplitRangeReply:
		left, _ := clip(r.GetLeft(), perms)
		right, _ := clip(r.GetRight(), perms)
		return &adminpb.SplitRangeReply{Left: left, Right: right}
	}
	return reply
}

func clip(d *metapb.RangeDescriptor, perms *access.Set) (*metapb.RangeDescriptor, bool) {
	if d == nil {
		return nil, false
	}
	d = proto.CloneOf(d) // the original is shared
	return d, kvservice.Clip(d, perms)
}

// redactLookup clips ranges to the keys that the caller may access. If no clipped range covers the
// requested key, it adds a placeholder range for the inaccessible span. The client then sends its
// request to a node and gets a permission error, instead of retrying the lookup forever.
func redactLookup(
	r *adminpb.LookupReply, req *adminpb.LookupRequest, perms *access.Set,
) *adminpb.LookupReply {
	out := &adminpb.LookupReply{Nodes: r.GetNodes()}
	covered := false
	for _, info := range r.GetRanges() {
		d, ok := clip(info.GetDescriptor_(), perms)
		if session, of := clipToSession(info.GetDescriptor_(), req.GetStart()); of {
			d, ok = session, true
		}
		if !ok {
			continue
		}
		covered = covered || d.Holds(req.GetStart()) ||
			req.GetReverse() && bytes.Equal(d.GetEnd(), req.GetStart())
		out.Ranges = append(out.Ranges, &adminpb.RangeInfo{
			Descriptor_: d, LeaderNode: info.GetLeaderNode(), Dormant: info.GetDormant(),
		})
	}
	if covered || len(r.GetRanges()) == 0 {
		return out
	}
	some := r.GetRanges()[0]
	start, end := perms.Gap(req.GetStart(), req.GetReverse())
	if bytes.Compare(req.GetStart(), []byte{kv.UserPrefix}) < 0 {
		// for example, a scan of all sessions
		start, end = req.GetStart(), append(bytes.Clone(req.GetStart()), 0)
	}
	out.Ranges = append([]*adminpb.RangeInfo{{
		LeaderNode: some.GetLeaderNode(), Descriptor_: &metapb.RangeDescriptor{
			// Use the real generation, or clients would prefer their cached descriptor.
			RangeId: some.GetDescriptor_().GetRangeId(), Start: start, End: end,
			Generation: some.GetDescriptor_().GetGeneration(),
			Replicas:   some.GetDescriptor_().GetReplicas(),
		},
	}}, out.Ranges...)
	return out
}

// clipToSession clips a range to the session that key belongs to, if any. A session's ID must not
// be revealed to anyone but its owner.
func clipToSession(d *metapb.RangeDescriptor, key []byte) (*metapb.RangeDescriptor, bool) {
	id, _, ok := kv.CutSessionKey(key)
	start, end := kv.SessionKey(id), kv.SessionEnd(id)
	if !ok || bytes.Compare(d.GetStart(), end) >= 0 || bytes.Compare(start, d.GetEnd()) >= 0 {
		return nil, false
	}
	d = proto.CloneOf(d)
	if bytes.Compare(d.GetStart(), start) < 0 {
		d.Start = start
	}
	if bytes.Compare(end, d.GetEnd()) < 0 {
		d.End = end
	}
	return d, true
}
