// Package plumbing declares the types that package client shares with nodes, tools and the
// simulator. It is not part of the supported API: the operations that use these types are reachable
// only through internal/friend.
package plumbing

import (
	"context"
	"time"

	"google.golang.org/grpc"

	"github.com/flotilla-kv/flotilla/client/core"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// RawClient sends protocol requests, whose keys are internal keys.
type RawClient interface {
	// Do routes, sends and retries a request. It returns an error only if ctx ends or the client is
	// closed or interrupted; a write may still have been applied, as the response's code shows.
	Do(ctx context.Context, request *kv.Request) (*kv.Response, error)
	// WatchRows calls changed with the changes in [start, end), until ctx ends or changed returns
	// an error. Changes to keys that begin with previousPrefix include the previous value.
	WatchRows(
		ctx context.Context, start, end, previousPrefix []byte, changed func(core.Batch) error,
	) error
	// Watch is like WatchRows for any unstarted watch. It sets w.Changed.
	Watch(ctx context.Context, w *core.Watch, changed func(core.Batch) error) error
	// Commit commits a transaction over internal keys, and sets commit.Done. It fails like Do.
	Commit(ctx context.Context, commit *core.Commit) (*kv.Response, error)
	// ResolveTxn starts resolving an abandoned transaction in the background.
	ResolveTxn(core.Abandoned)
}

// Env supplies all I/O, time and randomness that a transaction uses. A client implements it with
// the network and the system clock, and the simulator with its event loop.
//
// The methods that wait for responses always return them. Their error is non-nil only if the wait
// was cut short, for example because ctx ended.
type Env interface {
	// Do sends a request and waits for the response.
	Do(ctx context.Context, request *kv.Request) (kv.Response, error)
	// DoAll sends requests concurrently and waits for all responses.
	DoAll(ctx context.Context, requests []kv.Request) ([]kv.Response, error)
	// Post sends a request and ignores the response.
	Post(request kv.Request)
	// Commit runs core.Core.Commit and waits for the outcome.
	Commit(ctx context.Context, commit *core.Commit) (kv.Response, error)
	// WithCore calls f with exclusive access to the client's state machine.
	WithCore(f func(k *core.Core, now time.Duration))
	// GCWindow returns how long all nodes keep old versions, or 0 if that is unknown.
	GCWindow() time.Duration

	// Now returns the monotonic time.
	Now() time.Duration
	Sleep(ctx context.Context, d time.Duration) error
	WithTimeout(ctx context.Context, d time.Duration) (context.Context, context.CancelFunc)
	Random() uint64
}

// Connections makes unary calls to chosen addresses, with a client's credentials.
type Connections interface {
	// Addresses returns the endpoints and the known nodes' addresses, most promising first.
	Addresses() []string
	// Learn adds a node to those that the client tries when its endpoints fail.
	Learn(node ids.NodeID, address, clientAddress string)
	// RoundTrip estimates the round trip of a call that one node forwards to another.
	RoundTrip() time.Duration
	// Call calls f with the connection to an address. With the context that f is given, a node of
	// another cluster refuses all calls.
	Call(
		ctx context.Context, addr string, f func(context.Context, grpc.ClientConnInterface) error,
	) error
}

// EndedSession describes the end of a session.
type EndedSession struct {
	Found       bool     // the session or some of its keys existed
	Deleted     [][]byte // the user keys that were deleted with it
	Overwritten int      // its keys that had been overwritten or deleted
}

// Join adds the result of a further transaction.
func (e EndedSession) Join(next EndedSession) EndedSession {
	return EndedSession{
		e.Found || next.Found, append(e.Deleted, next.Deleted...), e.Overwritten + next.Overwritten,
	}
}

// HoldVerb is the Verb of a lost lock's client.Error. Its kind is ErrSessionEnded although the
// session may be alive, so its text omits the kind.
const HoldVerb = "hold lock"
