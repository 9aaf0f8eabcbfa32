package mvcc

import (
	"bytes"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// LiveAt reports whether a read at ts that finds this version sees a value.
func (v *Version) LiveAt(ts hlc.Timestamp) bool { return !v.Tombstone && !kv.Expired(v.Expiry, ts) }

// NextExpiry returns the earliest expiry after ts among the newest versions of the keys in [start,
// end), or 0.
func (it *Iterator) NextExpiry(start, end []byte, ts hlc.Timestamp) (next int64, err error) {
	err = it.EachNewest(start, end, ts, func(_, _ []byte, n Newest) bool {
		if !n.Tombstone && !kv.Expired(n.Expiry, ts) {
			next = kv.Earlier(next, n.Expiry)
		}
		return true
	})
	return next, err
}

// Segment is a short run of adjacent keys, which ends where the next segment starts.
type Segment struct {
	Start []byte
	Due   int64 // none of the keys expires earlier; 0 if none expires at all
}

const (
	// SegmentKeys limits the keys of a segment.
	SegmentKeys = 32
	// SegmentBytes limits the size of their values.
	SegmentBytes = 256 << 10
	// maxExpiryVisits and maxExpiryRead limit an ExpiryPage to about a millisecond of reading.
	maxExpiryVisits = 4096
	maxExpiryRead   = 1 << 20
)

// ExpiredKey is a key whose newest version has expired.
type ExpiredKey struct {
	Key    []byte
	Newest Newest
}

// ExpiryPage collects the expired keys of one or more spans. It may exceed each of its limits by
// one segment.
type ExpiryPage struct {
	At      hlc.Timestamp // keys count as expired if they are at this timestamp
	MaxKeys int

	Expired []ExpiredKey
	Visited int // keys, including deleted ones
	Bytes   int // size of their newest versions
}

// Full reports whether the page has reached one of its limits.
func (p *ExpiryPage) Full() bool {
	return len(p.Expired) >= p.MaxKeys || p.Visited >= maxExpiryVisits || p.Bytes >= maxExpiryRead
}

// Read adds the expired keys in [start, end) to the page, and divides the span into segments whose
// Due ignores those keys. If the page fills up first, the segments end at resume.
func (p *ExpiryPage) Read(
	it *Iterator, start, end []byte,
) (segments []Segment, resume []byte, err error) {
	segments = []Segment{{Start: start}}
	if !it.narrow(start, end) {
		return segments, nil, nil
	}
	keys, size := 0, 0
	for ok := it.it.First(); ok; ok = it.it.NextPrefix() {
		e, err := currentEntry(it.it)
		if err != nil {
			return nil, nil, err
		}
		if keys >= SegmentKeys || size >= SegmentBytes {
			if p.Full() {
				return segments, bytes.Clone(e.key), nil
			}
			segments, keys, size = append(segments, Segment{Start: bytes.Clone(e.key)}), 0, 0
		}
		keys, size = keys+1, size+len(e.raw)
		p.Visited, p.Bytes = p.Visited+1, p.Bytes+len(e.key)+len(e.raw)
		if kv.Expired(e.version.Expiry, p.At) {
			p.Expired = append(p.Expired, ExpiredKey{bytes.Clone(e.key), e.newest()})
		} else {
			last := &segments[len(segments)-1]
			last.Due = kv.Earlier(last.Due, e.version.Expiry)
		}
	}
	return segments, nil, it.it.Error()
}
