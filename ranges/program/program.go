// Package program says what a range can run by itself, for package ranges, which runs it, and for
// those who write such programs.
//
// A keyspace is a range that only programs write (package kv, keyspace.go). Its leader runs them
// one after the other, in the order of its log, and each sees what all before it have done,
// although that is still on its way to the disks. So they can count, and compare, without waiting
// for one another. A program is run again if leadership is lost in between, and then sees what is
// there instead: it must depend on nothing but its rows.
//
// The byte after the head in a row's key is its kind. Counts of one kind are remembered while no
// row of that kind is written.
//
// What a program writes has one version. The first row that it writes is the head of the keyspace.
package program

import "github.com/flotilla-kv/flotilla/internal/hlc"

// Row is a row that a program writes, or deletes. Its slices are not changed afterwards.
type Row struct {
	Key, Value []byte
	Delete     bool
}

// Rows are the rows of a keyspace at one moment. Their slices must not be changed.
type Rows interface {
	// Size is about how many bytes the keyspace has, its history included.
	Size() int64
	Get(key []byte) (value []byte, found bool)
	// Scan visits the rows of [start, end) in order, until visit returns false.
	Scan(start, end []byte, visit func(key, value []byte) bool)
	// Count returns how many rows Scan would visit.
	Count(start, end []byte) int64
	// Past returns what was there before; nil for a program that does not run alone.
	Past() Past
}

// Result is what a program writes, and what it answers. Without Rows it was a read.
type Result struct {
	Rows   []Row
	Answer []byte
	// Compacts says that the history is needed from a later moment on than before.
	Compacts bool
	// Refused says that the request did not happen, although something is written. If it is sent
	// again, it runs again.
	Refused bool
	// Again says that a part is done: the request is to be sent again, as a new one.
	Again bool
}

// Program is a request that may write.
type Program interface {
	// Reads returns keys that Run will get, as far as they are known. They are read ahead.
	Reads() [][]byte
	// Scans says whether Run may scan. Then it runs alone, after all before it have ended.
	Scans() bool
	Run(Rows) Result
}

// Change is a row as it was written, or deleted.
type Change struct {
	Key, Value []byte
	Version    hlc.Timestamp
	Deleted    bool
}

// Past has the rows of a keyspace at any moment of its history up to a present one.
type Past interface {
	// At returns the rows at a moment, at most Now.
	At(hlc.Timestamp) Rows
	Now() hlc.Timestamp
	// Version returns when the row was written that At(moment) has.
	Version(key []byte, moment hlc.Timestamp) (written hlc.Timestamp, found bool)
	// Changes returns what was written to [start, end) after a moment, in order: all up to reached,
	// about maxBytes at most.
	Changes(start, end []byte, after hlc.Timestamp, maxBytes int) (
		list []Change, reached hlc.Timestamp)
}

// Language gives requests their meaning. All nodes of a cluster have the same.
type Language interface {
	// Parse returns the program of a request to the keyspace with a head, or why it is none.
	Parse(head, request []byte) (Program, error)
	// Ask answers a question.
	Ask(head, question []byte, past Past) (answer []byte, err error)
	// Kept returns up to when the history is not needed any more; 0: all is. value is that of the
	// head, nil if there is none yet.
	Kept(value []byte) hlc.Timestamp

	// Leases returns the span of rows that end when nobody keeps them alive.
	Leases(head []byte) (start, end []byte)
	// Lease returns the number of such a row, and for how many seconds it lives without a sign of
	// life; ok is false if it is none.
	Lease(key, value []byte) (id uint64, seconds uint32, ok bool)
	// Expire returns the request that ends one. The programs for several leases run as a batch, in
	// which Scan does not show what the earlier ones wrote: none may scan rows that another writes.
	Expire(id uint64) (request []byte)
}
