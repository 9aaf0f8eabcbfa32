package clienthook

import "context"

// ProbeSession sends an extra keep-alive, so that a *client.Session notices if it was ended.
//
//lint:allow package-var set once, when package client is initialized
var ProbeSession func(ctx context.Context, session any)

// SessionDependent returns a channel that is closed when a *client.Session ends, or by lose.
//
//lint:allow package-var set once, when package client is initialized
var SessionDependent func(session any) (done <-chan struct{}, lose func())

// DeleteOnEnd sets whether the End method of a *client.Session deletes a key even if the key has
// been overwritten.
//
//lint:allow package-var set once, when package client is initialized
var DeleteOnEnd func(session any, key []byte, on bool)

// PrefetchSession makes the read that a *client.Tx needs to attach keys to a *client.Session. It
// neither chooses the transaction's snapshot nor waits for it, so it can overlap the first read.
//
//lint:allow package-var set once, when package client is initialized
var PrefetchSession func(tx, session any)

// AssumeAbsent begins a *client.Tx with the result of an earlier read: the key was absent at a
// snapshot. The transaction also needs no read to attach keys to the *client.Session, if that is
// younger than the GC window. Its commit validates both, so a wrong assumption causes a retry.
//
//lint:allow package-var set once, when package client is initialized
var AssumeAbsent func(tx, session any, key []byte, snapshot uint64)

// EndSession is the End method of a *client.Session, and also reports what it did. It calls gone
// after it has read the session's rows, and leaves out the attached keys that gone returns: for
// each, a version that it is known not to have any more.
//
//lint:allow package-var set once, when package client is initialized
var EndSession func(ctx context.Context, session any, gone GoneKeys) (EndedSession, error)

// GoneKeys returns versions by user key; see EndSession.
type GoneKeys func() map[string]uint64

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
