package client

import (
	"fmt"
	"strconv"

	"github.com/flotilla-kv/flotilla/client/core"
	"github.com/flotilla-kv/flotilla/internal/hlc"
)

// Position is a point in the history of a span, after which a watch of that span can continue; see
// [After]. It comes from a [Batch], from [ReportPosition] or from [Reader.Position]. It is an
// opaque string, which may be stored, and which all of Flotilla's clients accept.
//
// A write returns no position. Its version says nothing about other ranges, where a later write may
// get a lower one.
type Position string

// positionOf returns the position of a version in a cluster, or "" if there is no version.
func positionOf(cluster uint64, v hlc.Timestamp) Position {
	if v == 0 {
		return ""
	}
	return Position(fmt.Sprintf("%016x-%016x", cluster, uint64(v)))
}

// parse is the inverse of positionOf.
func (p Position) parse() (cluster uint64, v hlc.Timestamp, ok bool) {
	const digits = 16
	if len(p) != 2*digits+1 {
		return 0, 0, false
	}
	// Formatting the numbers again detects all errors.
	cluster, _ = strconv.ParseUint(string(p[:digits]), 16, 64)
	n, _ := strconv.ParseUint(string(p[digits+1:]), 16, 64)
	return cluster, hlc.Timestamp(n), positionOf(cluster, hlc.Timestamp(n)) == p
}

// PositionAfter returns the position at which a watch resumes after a version that it has reached.
func (r internalClient) PositionAfter(v Version) Position {
	return positionOf(r.c.txns.cluster, hlcOf(v))
}

// Position returns the position of the reader's snapshot, or "" before the first read. A watch of
// keys that the reader has read continues from it without a gap.
func (r Reader) Position() Position { return positionOf(r.tx.c.cluster, r.tx.currentSnapshot()) }

// ReportPosition stores the position of the scan's snapshot in *p, before the first row is yielded
// and also for an empty span. A watch of the same span continues from it without a gap. With
// [WithLimit], that holds for the keys that the scan has read, and not for those beyond its last
// row or below a common prefix.
func ReportPosition(p *Position) ScanOption {
	return scanOption(func(s *scan) { s.position = p })
}

// After starts a watch with the first change after a position of its span. By default a watch
// starts at the present.
//
// The watch fails with [ErrTooOld] if the position is from another cluster, such as the one that a
// standby or a restore has replaced, and with [ErrInvalid] if it is empty or malformed.
func After(p Position) WatchOption {
	from, v, ok := p.parse()
	validate := func(cluster uint64) error {
		switch {
		case p == "":
			return invalidOption("watch", nil, "the position is empty: to start at the present, omit After")
		case !ok:
			return invalidOption("watch", nil, fmt.Sprintf("%.80q is not a position: use one that a watch, a scan or a view has returned, or pass a version to AfterVersion", p))
		case from != cluster:
			return &Error{Verb: "watch", Kind: ErrTooOld, Detail: fmt.Sprintf("the position is from cluster %016x, whose history may differ from that of this cluster, %016x: read the keys again, or check the endpoints", from, cluster)}
		}
		return nil
	}
	return func(w *core.Watch) { w.After, w.Validate = v, validate }
}

// AfterVersion reads history: the watch starts with the changes whose versions are above v. It
// fails with [ErrInvalid] if v is 0 or in the future.
//
// Versions order the writes to one key, but not unrelated writes in different ranges or clusters.
// To continue from what you have seen, use [After].
func AfterVersion(v Version) WatchOption {
	return func(w *core.Watch) {
		if w.After, w.Validate = hlcOf(v), nil; v == 0 {
			w.Validate = func(uint64) error {
				return invalidOption("watch", nil, "the version is 0, like that of a missing key: to start at the present, omit AfterVersion")
			}
		}
	}
}
