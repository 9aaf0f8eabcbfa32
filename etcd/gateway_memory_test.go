package etcd

import (
	"errors"
	"io"
	"net/http"
	"net/http/httptest"
	"testing"
	"testing/iotest"

	"github.com/flotilla-kv/flotilla/internal/signal"
	"github.com/flotilla-kv/flotilla/server/membudget"
)

var errDisconnected = errors.New("client disconnected")

// disconnectedWriter is the response to a client that has gone.
type disconnectedWriter struct{ http.ResponseWriter }

func (disconnectedWriter) Write([]byte) (int, error) { return 0, errDisconnected }
func (disconnectedWriter) FlushError() error         { return errDisconnected }

// The gateway's library prints each of these errors to stderr.
func TestTheGatewayIsNotToldOfAClientThatHasGone(t *testing.T) {
	t.Parallel()
	w := &meteredWriter{
		ResponseWriter: disconnectedWriter{httptest.NewRecorder()}, flushed: signal.New(),
		claim: membudget.New(1 << 20).ConnOf(t.Context()).Claim(membudget.Call),
	}
	defer w.claim.Release()
	r := httptest.NewRequest(http.MethodPost, "/v3/watch", iotest.ErrReader(errDisconnected))
	if err := w.readBody(r); err != nil {
		t.Fatal(err)
	}
	_, read := io.ReadAll(r.Body)
	_, write := w.Write([]byte("{}"))
	if flush := w.FlushError(); errors.Join(read, write, flush) != nil {
		t.Errorf("read: %v; write: %v; flush: %v", read, write, flush)
	}
}
