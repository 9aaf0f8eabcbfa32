package kv

import (
	"bytes"
	"strconv"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/rows"
)

// The keys of a lock or an election (package client/recipes) lie among the application's data:
//
//	NAME/line                          the ticket key
//	NAME/line/TICKET                   the fence; a ticket has 19 digits
//	NAME/line/TICKET/SESSION-ATTEMPT   a waiter; the last parts have 16 and 8 characters
//
// In a key space of their own, they would not exclude the clients of the previous release. They
// have rows.MarkLock instead, which keeps them from whatever an application does to its data:
//
//   - A range deletion and an ingest leave them alone.
//   - A client omits them from scans and watches, unless the span is WithinLock. Responses include
//     them, because the previous release's locks use ordinary scans.
//   - A write with Op.SparesLock or FlagSparesLock fails instead of replacing one.
//
// Only a key of one of these shapes gets the mark, so a write to any other key needs no check, and
// can be blind. A deletion inherits the mark, so that watches omit it too.
//
// A value that is attached to a session has rows.MarkSession. It only informs readers that may not
// list the sessions. The attachment alone decides what is deleted.
//
// A leader stores marks only from version.RowMarks on. Requests carry them in fields that the
// previous release ignores for their verbs, so a client need not know the cluster's version.

// Flags of a put, deletion, compare-and-swap or addition.
const (
	// FlagSparesLock is Op.SparesLock.
	FlagSparesLock = FlagReverse
	// FlagMarkLock is rows.MarkLock in Op.Marks.
	FlagMarkLock = FlagKeysOnly
)

// Marks returns the marks of a write to Key.
func (r *Request) Marks() rows.Marks {
	if r.Flags&FlagMarkLock != 0 {
		return rows.MarkLock
	}
	return 0
}

// SparesLock is Op.SparesLock for a write to Key.
func (r *Request) SparesLock() bool { return r.Flags&FlagSparesLock != 0 }

// WithMarks is the Expect of an export whose rows keep their marks, which the previous release
// cannot decode. An ingest with it writes and deletes the keys of locks like any others.
const WithMarks Expect = 1

// HasMarks reports whether an export or an ingest is WithMarks.
func (r *Request) HasMarks() bool { return r.Expect == WithMarks }

// SparedLockMessage explains the failure of a write that spares a lock.
const SparedLockMessage = "the key belongs to a lock or election, whose keys begin with its name and /line: use another key, or see flotilla locks"

// TicketKeySuffix follows the name of a lock in all its keys.
const TicketKeySuffix = "/line"

// EndOfTerms is above an election's tickets, which count milliseconds, and below a lock's, which
// count microseconds.
const EndOfTerms = 1e13

const (
	ticketDigits    = 19
	fenceSuffixLen  = len(TicketKeySuffix) + 1 + ticketDigits
	sessionDigits   = 16
	attemptLen      = 8
	waiterSuffixLen = 1 + sessionDigits + 1 + attemptLen
)

// IsLockKey reports whether a user or internal key has the shape of one of a lock's keys.
func IsLockKey(key []byte) bool { return IsTicketKey(key) || isFence(key) || IsWaiterKey(key) }

// IsTicketKey reports whether a user or internal key has the shape of a lock's ticket key.
func IsTicketKey(key []byte) bool { return bytes.HasSuffix(key, []byte(TicketKeySuffix)) }

func isFence(key []byte) bool {
	at := len(key) - fenceSuffixLen
	return at >= 0 && bytes.HasPrefix(key[at:], []byte(TicketKeySuffix+"/")) &&
		consistsOf(key[len(key)-ticketDigits:], "0123456789")
}

// IsWaiterKey reports whether a user or internal key has the shape of a lock's holder or waiter.
func IsWaiterKey(key []byte) bool {
	at := len(key) - waiterSuffixLen
	return at >= 0 && key[at] == '/' && key[at+1+sessionDigits] == '-' && isFence(key[:at]) &&
		consistsOf(key[at+1:][:sessionDigits], "0123456789abcdef")
}

func consistsOf(text []byte, set string) bool { return len(bytes.TrimLeft(text, set)) == 0 }

// WithinLock reports whether a span begins within a lock's keys, and ends at one of its tickets or
// waiters. The client libraries' locks read only such spans, and no prefix is one.
func WithinLock(start, end []byte) bool {
	end = bytes.TrimSuffix(end, []byte{0})
	if IsWaiterKey(end) {
		end = end[:len(end)-waiterSuffixLen]
	}
	return isFence(end) && bytes.HasPrefix(start, end[:len(end)-1-ticketDigits])
}

// TicketsArePast reports whether the last ticket in the value of a ticket key is below the time of
// ts. A waiter that finds no ticket key takes the time as its ticket.
func TicketsArePast(value []byte, ts hlc.Timestamp) bool {
	text, _, _ := bytes.Cut(value, []byte(" "))
	last, _ := strconv.ParseInt(string(text), 10, 64) // no lock has issued what does not parse
	if last >= EndOfTerms {
		last /= 1000
	}
	return last < ts.Wall()
}

// MarksOfWrite returns the marks that a leader stores for a write that asks for some. old are those
// of the key's newest version, and live is set if that is a value.
func MarksOfWrite(
	key []byte, asked rows.Marks, deletes bool, old rows.Marks, live bool,
) rows.Marks {
	if asked.OfLock() && (key[0] != UserPrefix || !IsLockKey(key)) {
		asked &^= rows.MarkLock
	}
	switch {
	case !deletes:
		return asked
	case live: // whoever has seen the value must see its deletion
		return old & rows.MarkLock
	}
	return (asked | old) & rows.MarkLock
}

// opSparesLock is the bit for Op.SparesLock in an op's encoded marks.
const opSparesLock = 1 << 7

func anyOpMarks(ops []Op) bool {
	for i := range ops {
		if ops[i].Marks != 0 || ops[i].SparesLock {
			return true
		}
	}
	return false
}

// expected returns the bytes of the encoded field Expected.
func (r *Request) expected() []byte {
	if !anyOpMarks(r.Ops) {
		return r.Expected
	}
	marks := make([]byte, len(r.Ops))
	for i := range r.Ops {
		marks[i] = byte(r.Ops[i].Marks) | byte(when(r.Ops[i].SparesLock, opSparesLock))
	}
	return marks
}

// takeOpMarks is the inverse of expected.
func (r *Request) takeOpMarks() {
	if len(r.Expected) != len(r.Ops) {
		return
	}
	for i, b := range r.Expected {
		r.Ops[i].Marks, r.Ops[i].SparesLock = rows.Marks(b)&rows.AllMarks, b&opSparesLock != 0
	}
	r.Expected = nil
}

func anyRowMarks(list []KeyValue) bool {
	for i := range list {
		if list[i].Marks != 0 {
			return true
		}
	}
	return false
}
