package client

import (
	"context"
	"time"
)

// WithObserver reports the client's calls to o, for tracing, metrics or a log of slow calls.
// examples/opentelemetry has an observer for OpenTelemetry.
func WithObserver(o Observer) Option { return func(opts *options) { opts.observer = o } }

// Observer is told when each call starts and ends, exactly once, however often the client retries.
// It sees keys, but never values.
//
// The calls are [Open] and all methods that can wait for the cluster, except [Client.Close]. A
// scan or a watch is one call for each loop over it. A transaction from [Client.Begin] ends with
// its Commit or Rollback. Buffered writes such as [Tx.Put] are not calls, nor is background work
// such as a session's keep-alives. Package recipes appears as the calls that it makes.
//
// Both methods run on the caller's goroutine, and so must be safe for concurrent use. The client
// holds no lock meanwhile:
//   - A slow observer delays only that call, and any transaction that it is part of.
//   - A panic reaches the caller, and the client stays usable. After one in Start, the call is not
//     made. After one in End, it has taken effect, but its result is lost.
//   - An observer may call the client. If it passes the context that it was given, or one derived
//     from that, those calls are not reported. Otherwise it must avoid endless recursion itself.
type Observer interface {
	// Start is called before the call does anything. It returns ctx, or a context derived from it
	// that holds a span, for example. That context is passed to End, and to Start for the calls
	// inside a transaction or view. It does not change the call's deadline.
	Start(ctx context.Context, call Call) context.Context
	// End is called before the call returns, also if the caller's function or loop panics.
	End(ctx context.Context, report Report)
}

// Call describes a call to an [Observer].
type Call struct {
	// Name is one of these, so it can label a metric. Variants such as PutWith, ScanPrefix and
	// DeletePrefix have the name of their basic method, and the reads of a view those of a Tx.
	//
	//	Open Get GetAll Put Delete CompareAndSwap Add SetTTL Batch Atomic If
	//	Scan DeleteRange Watch CurrentVersion Progress.Request Progress.Wait Txn View Begin Admin
	//	NewSession Session.Put Session.End EndSession CleanUpSessions Sessions
	//	Tx.Get Tx.GetAll Tx.Scan Tx.DeleteRange Tx.SetTTL Tx.Sequence Tx.PutDuring
	Name string
	// Key is a copy of the key, or of the start of the span. It is nil for other calls.
	Key []byte
	// Size is the number of keys or operations of a GetAll, Batch, Atomic or If, and otherwise 0.
	Size int
}

// Report describes a call that has ended. That of a transaction or view includes the requests and
// waits of the calls inside it.
type Report struct {
	Call
	Began    time.Time
	Duration time.Duration

	// Outcome is that of the call's error. For a Batch it is the first that is a failure, or else
	// the first that is not [OutcomeOK].
	Outcome Outcome
	// Err is nil for [OutcomeOK]. Otherwise it is a copy of the [*Error], or of the
	// [*ConflictError] without its Value. An error of the caller's own function might hold a value,
	// so a fixed one replaces it.
	Err error

	// Attempts is how often a transaction ran. For other calls it is how often the most repeated
	// request was sent: 1 without retries, and 0 if no request for keys was needed.
	Attempts int
	// Requests counts the requests for keys that were sent to nodes, and Retries those of them that
	// repeated an earlier one.
	Requests, Retries int
	Waits             Waits
	// ContendedKey is the key of a transaction's last conflict, even if a retry has succeeded, or
	// the key whose comparison failed. Without either, it is that of the last request for a single
	// key that has waited for a lock. It is nil if there was none, or if no node named it.
	ContendedKey []byte

	// Rows counts the rows of a scan, the batches of a watch or the sessions that a loop received.
	// InLoop is the part of Duration that the loop's body took.
	Rows   int
	InLoop time.Duration
}

// Waits says for how long a call had at least one request waiting, by reason. None exceeds the
// call's duration, but their sum can if the call sends requests concurrently.
//
// Admission and Locks include the waits of 1 ms or more that a node reports with its response. A
// node of the previous release reports none, nor does a request that is canceled while it waits.
// The rest of a call's duration is the network, replication and the caller's own code.
type Waits struct {
	Lookup    time.Duration // to learn which nodes have a key's range
	Leader    time.Duration // to find a range's leader, as during an election
	Admission time.Duration // in queues, or for a node that is overloaded or limits the rate
	Locks     time.Duration // for other transactions and writes to release its keys
	Backoff   time.Duration // before a retry, for any other reason
}

// Outcome classifies the result of a call, in a form that can label a metric.
type Outcome string

// The outcomes. Most stand for the error of the same name, such as [ErrNotFound].
const (
	OutcomeOK       Outcome = "ok"
	OutcomeNotFound Outcome = "not_found"
	OutcomeConflict Outcome = "conflict"
	// OutcomeAborted means that the caller's function returned an error of its own or panicked, or
	// that the caller rolled the transaction back.
	OutcomeAborted Outcome = "aborted"
	// OutcomeCanceled is an [ErrUnavailable] because the caller canceled the context or closed the
	// client. That is how most watches end.
	OutcomeCanceled Outcome = "canceled"

	OutcomeUnavailable  Outcome = "unavailable"
	OutcomeUnknown      Outcome = "unknown_outcome"
	OutcomeCrossRange   Outcome = "cross_range"
	OutcomeInvalid      Outcome = "invalid"
	OutcomeTooLarge     Outcome = "too_large"
	OutcomeTooOld       Outcome = "too_old"
	OutcomeSessionEnded Outcome = "session_ended"
	OutcomeDenied       Outcome = "denied"
	OutcomeReadOnly     Outcome = "read_only"
	OutcomeInternal     Outcome = "internal"
)

// Failed reports whether the outcome should count as an error. A missing key, a failed comparison
// and the caller's own decision to stop do not.
func (o Outcome) Failed() bool {
	switch o {
	case OutcomeOK, OutcomeNotFound, OutcomeConflict, OutcomeAborted, OutcomeCanceled:
		return false
	}
	return true
}
