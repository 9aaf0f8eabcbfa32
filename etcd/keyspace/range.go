package keyspace

import (
	"bytes"
	"cmp"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/ranges/procedure"
)

// locate returns a timestamp at which revision was the latest one. REQUIRES: the revision is
// neither compacted nor in the future.
//
// The versions of the head are ordered by revision, so locate can search them. It alternates
// between interpolation and bisection, because the write rate may vary.
func locate(past procedure.Past, head []byte, now Head, revision int64) hlc.Timestamp {
	low, lowest := now.Since, max(now.Compacted, firstRevision)
	high, highest := past.Now(), now.Revision
	for step := 0; low < high && revision != highest; step++ {
		if revision == lowest {
			return max(low, 1)
		}
		middle := low + (high-low)/2
		if step%2 == 0 {
			pace := float64(high-low) / float64(highest-lowest)
			middle = min(max(low+hlc.Timestamp(pace*float64(revision-lowest)), low+1), high)
		}
		written, found := past.Version(head, middle)
		if !found || written <= low {
			low = middle // nothing was written in between
			if middle+1 >= high {
				break
			}
			continue
		}
		value, _ := past.At(written).Get(head)
		h, err := DecodeHead(value)
		switch {
		case err != nil:
			return high
		case h.Revision == revision:
			return written
		case h.Revision < revision:
			low, lowest = middle, h.Revision
		default:
			high, highest = written-1, h.Revision
		}
	}
	return high
}

// writtenAt returns the timestamp at which a revision above the compacted one was first written.
// Requests that change no key rewrite the head with the same revision.
func writtenAt(past procedure.Past, head []byte, now Head, revision int64) hlc.Timestamp {
	low, high := now.Since, locate(past, head, now, revision)
	reached := func(timestamp hlc.Timestamp) bool {
		value, _ := past.At(timestamp).Get(head)
		h, err := DecodeHead(value)
		return err == nil && h.Revision >= revision
	}
	for revision > firstRevision { // the first revision is never written
		written, found := past.Version(head, high)
		if !found || written <= low {
			break
		}
		if high = written - 1; high == low || !reached(high) {
			return written
		}
		if middle := high - (high-low)/2; reached(middle) {
			high = middle
		} else {
			low = middle
		}
	}
	return high
}

// rowsAt returns the rows as of a revision.
func rowsAt(
	past procedure.Past, head []byte, now Head, revision int64,
) (procedure.Rows, errorCode) {
	switch {
	case revision <= 0 || revision == now.Revision:
		return past.At(past.Now()), codeOK
	case revision > now.Revision:
		return nil, codeFutureRev
	case revision < now.Compacted || revision < oldestRetained(past, head, now):
		return nil, codeCompacted
	}
	return past.At(locate(past, head, now, revision)), codeOK
}

// oldestRetained returns the revision of a compaction that was collected while the query waited, so
// that now does not show it. It returns 0 if there is none.
func oldestRetained(past procedure.Past, head []byte, now Head) int64 {
	collected := past.Collected()
	if collected == 0 || collected < now.Since {
		return 0
	}
	value, _ := past.At(collected + 1).Get(head)
	h, err := DecodeHead(value)
	if err != nil || len(value) == 0 { // the threshold is older than the keyspace
		return 0
	}
	return h.Revision
}

// Plain reports whether a range is returned in key order without filters, so that it can be
// paginated.
func Plain(r *pb.RangeRequest) bool {
	return r.SortTarget == pb.RangeRequest_KEY && r.SortOrder != pb.RangeRequest_DESCEND &&
		!filters(r)
}

func filters(r *pb.RangeRequest) bool {
	return r.MinModRevision != 0 || r.MaxModRevision != 0 ||
		r.MinCreateRevision != 0 || r.MaxCreateRevision != 0
}

func passes(r *pb.RangeRequest, kv *mvccpb.KeyValue) bool {
	return (r.MinModRevision == 0 || kv.ModRevision >= r.MinModRevision) &&
		(r.MaxModRevision == 0 || kv.ModRevision <= r.MaxModRevision) &&
		(r.MinCreateRevision == 0 || kv.CreateRevision >= r.MinCreateRevision) &&
		(r.MaxCreateRevision == 0 || kv.CreateRevision <= r.MaxCreateRevision)
}

func sortKeys(r *pb.RangeRequest, list []*mvccpb.KeyValue) {
	order := r.SortOrder
	if order == pb.RangeRequest_NONE && r.SortTarget != pb.RangeRequest_KEY {
		order = pb.RangeRequest_ASCEND
	}
	if order == pb.RangeRequest_NONE {
		return
	}
	slices.SortStableFunc(list, func(a, b *mvccpb.KeyValue) int {
		if order == pb.RangeRequest_DESCEND {
			a, b = b, a
		}
		switch r.SortTarget {
		case pb.RangeRequest_VERSION:
			return cmp.Compare(a.Version, b.Version)
		case pb.RangeRequest_CREATE:
			return cmp.Compare(a.CreateRevision, b.CreateRevision)
		case pb.RangeRequest_MOD:
			return cmp.Compare(a.ModRevision, b.ModRevision)
		case pb.RangeRequest_VALUE:
			return bytes.Compare(a.Value, b.Value)
		}
		return bytes.Compare(a.Key, b.Key)
	})
}
