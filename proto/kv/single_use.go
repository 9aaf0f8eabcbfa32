package kv

import "github.com/flotilla-kv/flotilla/internal/hlc"

// SingleUse identifies a request with a single-use ID, which is applied at most once however many
// transactions deliver it. ranges/single_use.go has the protocol.
type SingleUse struct {
	Hash   uint64        // the Identity.Client of all its transactions; 0 if there is no request
	Key    []byte        // the guard: a key that all of them write, with Op.Issued set
	Issued hlc.Timestamp // from before its first delivery
}

// RequestEnded, as the Count of a CodeConflict response, means that a write's guard has failed.
// VerbAbortRequest tells whether the request was applied.
const RequestEnded = 1

// FirstAbort, as the Count of a VerbAbortRequest response, means that the leader remembers no
// earlier abort of the request.
const FirstAbort = 1

// Abort returns a request that aborts s unless it has been applied. The response has Found and the
// commit's Timestamp if it has, and CodeBelowThreshold if that cannot be known.
func (s SingleUse) Abort() Request {
	return Request{
		Verb: VerbAbortRequest, Key: s.Key, Identity: Identity{Client: s.Hash, Floor: s.Issued},
	}
}
