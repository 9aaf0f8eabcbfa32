package client

import (
	"github.com/flotilla-kv/flotilla/client/plumbing"
	"github.com/flotilla-kv/flotilla/internal/friend"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// The exported methods of these types are the operations that are not in the public API.
type (
	// internalClient is friend.Of a Client. It implements plumbing.RawClient and
	// plumbing.Connections.
	internalClient struct{ c *Client }
	// internalSession is friend.Of a Session.
	internalSession struct{ *Session }
	// internalFuncs is friend.Static of Client.
	internalFuncs struct{}
)

// The aliases keep the embedded fields unexported.
type (
	clientMethods  = friend.Methods[internalClient]
	sessionMethods = friend.Methods[internalSession]
	clientFuncs    = friend.Functions[internalFuncs]
)

// Env returns the environment in which the client runs its transactions. A node wraps it, and
// passes it to NewTxnRunner, to make calls on behalf of a remote caller (remote.go).
func (r internalClient) Env() plumbing.Env { return liveEnv(r) }

// NewTxnRunner returns a runner of transactions in env. The high bits of clientID are used as the
// high bits of its reservation tickets.
func (internalFuncs) NewTxnRunner(env plumbing.Env, clientID uint64) *txnRunner {
	return &txnRunner{env: env, clientID: clientID}
}

// Failure converts a response to an error of this package, or to nil for CodeOK.
func (internalFuncs) Failure(verb string, key []byte, r *kv.Response, cause error) error {
	return failure(verb, key, r, cause)
}

// ScanBytes is for a loop that stops after about n bytes, and no earlier. The scan requests them at
// once, instead of starting with small pages.
func (internalFuncs) ScanBytes(n int) ScanOption {
	return scanOption(func(s *scan) { s.wanted = n })
}

// ValidatedScan is for a scan with a limit, in a transaction whose results are used only if it
// commits. The scan keeps a first page that was cut short, instead of reading it again at a
// timestamp from all leaders of the span.
func (internalFuncs) ValidatedScan() ScanOption {
	return scanOption(func(s *scan) { s.ahead.Validated = true })
}

// ViewScan gives Client.Scan the guarantees of Client.View, so that it delays no writer.
func (internalFuncs) ViewScan() ScanOption {
	return scanOption(func(s *scan) { s.ahead.Unchecked = true })
}
