// Package rows defines the versioned row that exports, backups and bulk loads exchange, and sorts
// and merges streams of rows in bounded memory.
package rows

import (
	"bytes"
	"cmp"

	"github.com/flotilla-kv/flotilla/internal/hlc"
)

// Row is one version of a key.
type Row struct {
	// Key is an internal key: it begins with one of the prefixes of package kv.
	Key       []byte
	Value     []byte
	Timestamp hlc.Timestamp
	// Expiry is when the value expires (see package kv), or 0.
	Expiry int64
	// Deleted marks a deletion, which has no value.
	Deleted bool
	Marks   Marks
}

// Marks say what a version of a key belongs to; see proto/kv/marks.go. Their values are stored.
type Marks uint8

const (
	// MarkLock is on the keys of a lock or an election, and on their deletions.
	MarkLock Marks = 1 << iota
	// MarkSession is on a value that is attached to a session.
	MarkSession

	// AllMarks has every mark.
	AllMarks = MarkLock | MarkSession
)

// OfLock reports whether the marks include MarkLock.
func (m Marks) OfLock() bool { return m&MarkLock != 0 }

// Compare orders rows by key, and the versions of a key from newest to oldest.
func Compare(a, b Row) int {
	if c := bytes.Compare(a.Key, b.Key); c != 0 {
		return c
	}
	return cmp.Compare(b.Timestamp, a.Timestamp)
}

// Iterator is a stream of rows in the order of Compare.
type Iterator interface {
	// Next returns the next row, or io.EOF after the last. The row's slices are valid until the
	// next call.
	Next() (Row, error)
	Close() error
}
