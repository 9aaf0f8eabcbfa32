package kv

import (
	"time"

	"github.com/flotilla-kv/flotilla/internal/hlc"
)

// Request.ExpectedVersion, Request.Limit and Response.Count mean different things for different
// verbs and codes. Released nodes fix that encoding, so these methods name the meanings. Give a new
// one its own field.

// TxnReadTimestamp returns the snapshot that the request's transaction has read.
func (r *Request) TxnReadTimestamp() hlc.Timestamp { return r.ExpectedVersion }

// ExportAfter returns the exclusive start of the interval of an export with FlagVersions.
func (r *Request) ExportAfter() hlc.Timestamp { return r.ExpectedVersion }

// KeepAfter returns the version above which an ingest leaves existing keys alone, or 0.
func (r *Request) KeepAfter() hlc.Timestamp { return r.ExpectedVersion }

// TTL returns how long a keep-alive, a heartbeat or a reservation is to last.
func (r *Request) TTL() time.Duration { return time.Duration(r.Limit) * time.Millisecond }

// TTLLimit returns the Limit of a request with this TTL.
func TTLLimit(ttl time.Duration) uint32 { return uint32(ttl.Milliseconds()) }

// RenewLease is the Limit of a keep-alive that renews an etcd lease. With 0, it only reads the TTL.
const RenewLease = 1

// CreditLimit returns the Limit of a request with this Credit.
func CreditLimit(bytes int) uint32 { return uint32(bytes) }

// Credit returns the bytes that a watch request allows the node to send.
func (r *Request) Credit() int { return int(r.Limit) }

// IsLongQuery reports whether the request is a keyspace query that may read many keys.
func (r *Request) IsLongQuery() bool { return r.Verb == VerbAsk && !r.IsShortQuery() }

// IsShortQuery reports whether the request is a keyspace query that is as cheap as a get.
func (r *Request) IsShortQuery() bool { return r.Verb == VerbAsk && r.Limit == ShortQuery }

// ShortQuery is the Limit of a request for which IsShortQuery is true.
const ShortQuery = 1

// StopsBatches reports whether an abort must also block a VerbAtomic request that arrives late.
func (r *Request) StopsBatches() bool { return r.Limit == StopsBatches }

// IsStaged reports whether the response is about a staged lock.
func (r *Response) IsStaged() bool { return r.Count == Staged }

// WasAborted reports whether the request's transaction already has an abort record.
func (r *Response) WasAborted() bool { return r.Code == CodeLocked && r.Count == WasAborted }

// RequestEnded reports whether the guard of a single-use request has failed.
func (r *Response) RequestEnded() bool { return r.Code == CodeConflict && r.Count == RequestEnded }

// IsFirstAbort reports whether the leader remembers no earlier VerbAbortRequest for the request.
func (r *Response) IsFirstAbort() bool { return r.Count == FirstAbort }

// IngestedBytes returns the size of the keys and values that a VerbIngest has written, or would in
// a dry run.
func (r *Response) IngestedBytes() int64 { return int64(r.Count) }

// RefusedByMode reports whether the cluster's mode, and not a full disk, has refused a request.
func (r *Response) RefusedByMode() bool { return r.Code == CodeReadOnly && r.Count == ByMode }

// RefusedByQuota reports whether a full prefix has refused a request.
func (r *Response) RefusedByQuota() bool { return r.Code == CodeReadOnly && r.Count == ByQuota }

// RefusedAsNewValue reports whether a value is above the cluster's limit on new values, which
// spares restores.
func (r *Response) RefusedAsNewValue() bool { return r.Code == CodeTooLarge && r.Found }

// Demoted reports whether a demoted primary or a standby has refused a request.
func (r *Response) Demoted() bool {
	return r.Code == CodeReadOnly && r.RetryAfterMillis == RetryNever
}

// RunAgain reports whether the procedure of a VerbRun request is incomplete.
func (r *Response) RunAgain() bool { return r.Count > 0 }

// RunAgain is the Count of a response for which Response.RunAgain is true.
const RunAgain = 1

// Exactness returns the ExactIn value of a read whose snapshot the range has chosen, or 0.
func (r *Response) Exactness() uint32 { return r.Count }

// ExportBytes returns the size of the page that an export asks for.
func (r *Request) ExportBytes() int {
	if r.Limit == 0 {
		return MaxScanBytes
	}
	return int(min(r.Limit, MaxScanBytes>>10)) << 10
}

// ExportLimit returns the Limit of a request with these ExportBytes, rounded up to a KiB.
func ExportLimit(bytes int) uint32 { return uint32(min(bytes, MaxScanBytes)+1023) >> 10 }

// SecondsLeft returns the remaining time of the lease that a keep-alive has named.
func (r *Response) SecondsLeft() int64 { return int64(r.Count) }

// ChecksRefreshed returns how many of a VerbRefresh request's Checks the node has validated.
func (r *Response) ChecksRefreshed() int { return int(r.Count) }
