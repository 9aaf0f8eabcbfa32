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
			ClusterVersion: r.GetClusterVersion(),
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
// requested key, it adds placeholders.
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
		covered = covered || routes(d, req)
		out.Ranges = append(out.Ranges, &adminpb.RangeInfo{
			Descriptor_: d, LeaderNode: info.GetLeaderNode(), Dormant: info.GetDormant(),
		})
	}
	if covered || len(r.GetRanges()) == 0 {
		return out
	}
	out.Ranges = append(placeholders(req, perms, r.GetRanges()[0]), out.Ranges...)
	return out
}

// routes reports whether a range has the requested key or, in reverse, the keys just below it.
func routes(d *metapb.RangeDescriptor, req *adminpb.LookupRequest) bool {
	key := req.GetStart()
	if req.GetReverse() {
		return bytes.Compare(d.GetStart(), key) < 0 && bytes.Compare(key, d.GetEnd()) <= 0
	}
	return d.Holds(key)
}

// placeholders returns ranges that route an inaccessible key to the nodes of some range. The client
// then gets a permission error, instead of retrying the lookup forever. An accessible key gets
// none: its range is missing because the placement driver does not know it yet.
//
// Their generation is 0, so that every real descriptor replaces them. A client would keep a higher
// one in preference to the real ranges, and requests that span those ranges would fail for good.
// A client of release 0.7.0 ignores a placeholder that overlaps a cached range, as after a
// revocation. The first one covers as few keys as possible for that case. The second covers the
// whole inaccessible span and replaces the first, so that further keys need no lookup.
func placeholders(
	req *adminpb.LookupRequest, perms *access.Set, some *adminpb.RangeInfo,
) []*adminpb.RangeInfo {
	placeholder := func(start, end []byte) *adminpb.RangeInfo {
		d := some.GetDescriptor_()
		return &adminpb.RangeInfo{
			LeaderNode: some.GetLeaderNode(),
			Descriptor_: &metapb.RangeDescriptor{
				RangeId: d.GetRangeId(), Start: start, End: end, Replicas: d.GetReplicas(),
			},
		}
	}
	key := req.GetStart()
	start, end := key, append(bytes.Clone(key), 0)
	if req.GetReverse() {
		start, end = closeBelow(key), key
	}
	if bytes.Compare(start, []byte{kv.UserPrefix}) < 0 { // for example, a scan of all sessions
		return []*adminpb.RangeInfo{placeholder(start, end)}
	}
	from, to, ok := perms.Gap(key, req.GetReverse())
	if !ok {
		return nil
	}
	if bytes.Compare(start, from) < 0 {
		start = from
	}
	return []*adminpb.RangeInfo{placeholder(start, end), placeholder(from, to)}
}

// closeBelow returns a short key that is just below key, unless key is empty.
func closeBelow(key []byte) []byte {
	last := len(key) - 1
	if last < 0 || key[last] == 0 {
		return key[:max(last, 0)]
	}
	return append(bytes.Clone(key[:last]), key[last]-1, 0xff)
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
