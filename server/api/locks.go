package api

import (
	"bytes"
	"slices"
	"strconv"
	"strings"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/internal/friend"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// lockCallsHeader lists the calls of a request that are a lock's or an election's own, by their
// indexes in the batch, or is "none". They mark their keys, and the other calls must spare such
// keys; see proto/kv/marks.go. It is a header because the previous release refuses unknown fields.
// That release's locks do not send it, nor do those that applications have written after its
// manual. A call without it may therefore do what those need; see lockCalls.reveal and apply.
const (
	lockCallsHeader = "Flotilla-Lock-Calls"
	lockCallsKey    = "flotilla-lock-calls" // in gRPC metadata
)

// lockCalls is a parsed lockCallsHeader.
type lockCalls struct {
	declared bool
	indexes  []int // in ascending order
}

// noteLockCalls takes the values of a request's lockCallsHeader.
func (c *call) noteLockCalls(values []string) (err error) {
	c.locks.declared = len(values) > 0
	c.locks.indexes, err = parseIndexes(lockCallsHeader, values)
	return err
}

// parseIndexes returns the calls that the values of a header list, in ascending order.
func parseIndexes(header string, values []string) (indexes []int, _ error) {
	for _, v := range values {
		if v == "none" {
			continue
		}
		for text := range strings.SplitSeq(v, ",") {
			i, err := strconv.Atoi(strings.TrimSpace(text))
			if err != nil || i < 0 || i >= maxBatchCalls || len(indexes) == maxBatchCalls {
				return nil, invalidf("%s is %.80q: give none, or the indexes of calls, such as 0,3", header, v)
			}
			indexes = append(indexes, i)
		}
	}
	slices.Sort(indexes)
	return indexes, nil
}

// reveal reports whether a span includes the keys of locks, even if it is not kv.WithinLock. A lock
// that missed the other waiters would have two holders, and the previous release's manual does not
// say where its spans end. They begin at the ticket key or among the waiters, whose tickets begin
// with a zero. An empty end is open.
func (l lockCalls) reveal(start, end []byte) bool {
	for rest, found := start, !l.declared; found; {
		if _, rest, found = bytes.Cut(rest, []byte(kv.TicketKeySuffix)); !found {
			break
		}
		waiters := string(start[:len(start)-len(rest)]) + "/0"
		if len(rest) == 0 || string(rest) < "/1" && (len(end) == 0 || string(end) > waiters) {
			return true
		}
	}
	return false
}

// apply tells the transaction of the call with an index what it may do to the keys of locks.
func (l lockCalls) apply(tx *client.Tx, index int) {
	internal := friend.Static[client.Client]()
	if _, own := slices.BinarySearch(l.indexes, index); own {
		internal.WriteLock(tx)
	} else if !l.declared {
		internal.JoinLocks(tx)
	}
}
