package client

import (
	"context"
	"testing"

	"github.com/flotilla-kv/flotilla/client/plumbing"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// recordingEnv grants every request, and keeps the last one.
type recordingEnv struct {
	plumbing.Env
	last kv.Request
}

func (*recordingEnv) Random() uint64 { return 2 }

func (e *recordingEnv) Do(_ context.Context, request *kv.Request) (kv.Response, error) {
	e.last = *request
	return kv.Response{Code: kv.CodeOK, Value: []byte("1")}, nil
}

// A node queues an increment without a ticket behind any reservation of its key, including the
// caller's own. It rejects one with a ticket instead.
func TestSequenceDoesNotWaitForItsOwnReservation(t *testing.T) {
	t.Parallel()
	for _, reserved := range []bool{false, true} {
		env := &recordingEnv{}
		tx := &Tx{c: &txnRunner{env: env}, ctx: t.Context(), reserved: reserved}
		if _, err := tx.Sequence([]byte("counter"), 1); err != nil {
			t.Fatal(err)
		}
		if env.last.Verb != kv.VerbAdd || (env.last.Ticket != 0) != reserved {
			t.Errorf("reserved %v: sent %v with ticket %d", reserved, env.last.Verb, env.last.Ticket)
		}
	}
}
