package plumbing

import (
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// RemoteTxn is the commit of a remote caller, who has made any reads before.
type RemoteTxn struct {
	Snapshot hlc.Timestamp
	Reads    []kv.Check // internal keys
	// Floor is a current timestamp that is not below Snapshot. The commit's timestamp is above it.
	Floor hlc.Timestamp
	// Record, if it has a key, is written with the transaction.
	Record  kv.Op
	Request kv.SingleUse // replaces Record if it has a hash
	Retry   Retry
}

// Retry is what one attempt of a remote transaction passes on to the next.
type Retry struct {
	Conflicts, Timeouts int
	Age                 hlc.Timestamp // see core.Commit.Age
	Ticket              uint64
	Reserved            [][]byte // one key from each range in which the ticket has a reservation
	// Snapshot, if not 0, is current for the sorted spans of Current. There is then no ticket.
	Snapshot hlc.Timestamp
	Current  []kv.Check
}

// MaxRetryBytes limits the keys of a Retry, so that it fits into a header.
const MaxRetryBytes = 2 << 10
