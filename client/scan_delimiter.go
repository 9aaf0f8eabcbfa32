package client

import (
	"bytes"
	"fmt"

	"github.com/flotilla-kv/flotilla/proto/kv"
)

// WithDelimiter lists the keys that begin with prefix like a directory, as S3 does. The keys that
// have the delimiter after the prefix are grouped by their text up to the end of the first one.
// Each such common prefix is one row with [KeyValue.IsPrefix], in key order among the other keys:
//
//	// photos/2025/ and photos/2026/, but none of the keys below them, and photos/index
//	dir := []byte("photos/")
//	c.ScanPrefix(ctx, dir, client.WithDelimiter(dir, []byte("/")))
//
// Nodes seek past each common prefix, so the cost does not depend on the keys below it. A common
// prefix is listed if one of its keys is within the scan's bounds, and counts as one row for
// [WithLimit]. An empty delimiter groups nothing.
//
// A transaction conflicts if a common prefix appears or vanishes. Below a listed one, it normally
// depends only on the keys up to the first, in the order of the scan.
func WithDelimiter(prefix, delimiter []byte) ScanOption {
	return scanOption(func(s *scan) {
		s.prefix, s.delimiter = prefix, &kv.Delimiter{Bytes: bytes.Clone(delimiter)}
	})
}

// WithSeparators is WithDelimiter for several delimiters of one byte each.
func (internalFuncs) WithSeparators(prefix []byte, separators string) ScanOption {
	return scanOption(func(s *scan) {
		s.prefix, s.delimiter = prefix, &kv.Delimiter{Bytes: []byte(separators), AnyByte: true}
	})
}

// StartAfter continues a scan after the row with this key, in the direction of the scan. With
// [WithDelimiter], it skips the key's whole common prefix. An empty key skips nothing. Add
// [AtVersion] to continue in the same snapshot.
func StartAfter(key []byte) ScanOption {
	return scanOption(func(s *scan) { s.after = key })
}

// apply applies the options, and narrows the span to what they select.
func (s *scan) apply(opts []ScanOption) error {
	for _, o := range opts {
		o.applyScan(s)
	}
	if d := s.delimiter; d != nil {
		if n := max(len(s.prefix), len(d.Bytes)); n > MaxKeyBytes {
			return invalidOption("scan", nil, fmt.Sprintf("the prefix or delimiter has %d bytes, and no key has more than %d: use a shorter one", n, MaxKeyBytes))
		}
		prefix := kv.UserKey(nil, s.prefix)
		s.narrow(prefix, PrefixEnd(prefix))
		if d.Offset, d.WithLocks = uint32(len(prefix)), s.withLocks; len(d.Bytes) == 0 {
			s.delimiter = nil
		}
	}
	if len(s.after) == 0 {
		return nil
	}
	last, err := internalKey("scan", s.after)
	if err != nil {
		return err
	}
	switch prefix := s.delimiter.CommonPrefix(last); {
	case prefix != nil:
		s.resumeAt(kv.Past(prefix, s.reverse()))
	case s.reverse():
		s.resumeAt(last)
	case len(s.after) == MaxKeyBytes: // no key begins with it, and its successor is too long
		s.resumeAt(PrefixEnd(last))
	default:
		s.resumeAt(append(last, 0))
	}
	return nil
}

func (s *scan) reverse() bool { return s.flags&kv.FlagReverse != 0 }

// narrow removes the keys outside [lo, hi) from the span, which may become empty.
func (s *scan) narrow(lo, hi []byte) {
	if bytes.Compare(lo, s.lo) > 0 {
		s.lo = lo
	}
	if bytes.Compare(hi, s.hi) < 0 {
		s.hi = hi
	}
}

// resumeAt removes the keys before a position, in the order of the scan.
func (s *scan) resumeAt(position []byte) {
	if s.reverse() {
		s.narrow(s.lo, position)
	} else {
		s.narrow(position, s.hi)
	}
}
