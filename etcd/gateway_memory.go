package etcd

import (
	"bytes"
	"io"
	"net/http"
	"sync/atomic"

	"google.golang.org/grpc"
	"google.golang.org/grpc/status"

	"github.com/flotilla-kv/flotilla/internal/signal"
	"github.com/flotilla-kv/flotilla/proto/framecodec"
	"github.com/flotilla-kv/flotilla/server/membudget"
)

const (
	// maxJSONBytes bounds a JSON request. It leaves room for the largest message in base64.
	maxJSONBytes = 32 << 20
	// jsonCopies is how much more memory a message takes in the JSON gateway than over gRPC.
	jsonCopies = 3
)

// meteredWriter is the response to a gateway call. Its claim serves the gRPC call too, and lasts
// until the client has accepted the response.
//
// It hides the errors of the client's connection, which the gateway's library would print to
// stderr. They also cancel the request's context, and that ends the call.
type meteredWriter struct {
	http.ResponseWriter
	claim *membudget.Claim
	// users counts the HTTP handler and the gRPC call, which outlives it if the client hangs up.
	users atomic.Int32
	// unflushed counts the messages of a stream that are on their way to the client.
	unflushed atomic.Int64
	flushed   signal.Signal
}

// release ends one user's need for the claim.
func (w *meteredWriter) release() {
	if w.users.Add(-1) == 0 {
		w.claim.Release()
	}
}

// readBody reserves and reads a request's body, unless it is an open-ended stream of requests.
func (w *meteredWriter) readBody(r *http.Request) error {
	if r.ContentLength < 0 && (r.URL.Path == "/v3/watch" || r.URL.Path == "/v3/lease/keepalive") {
		r.Body = quietBody{r.Body}
		return nil
	}
	body, err := w.claim.ReadBody(r.Context(), r, maxJSONBytes)
	if err == nil && len(body) > membudget.Small {
		err = w.claim.Grow(r.Context(), min(len(body), maxMessageBytes)) // decoding copies it
	}
	if err == nil {
		err = w.claim.GrowForElements(r.Context(), bytes.Count(body, []byte("{")))
	}
	r.Body = io.NopCloser(bytes.NewReader(body))
	return memoryError(err)
}

// quietBody is a stream of requests that ends where it fails, as it would for the gateway anyway.
type quietBody struct{ io.ReadCloser }

func (b quietBody) Read(p []byte) (int, error) {
	n, err := b.ReadCloser.Read(p)
	if err != nil {
		err = io.EOF
	}
	return n, err
}

func (w *meteredWriter) Write(data []byte) (int, error) {
	if w.Header().Get("Transfer-Encoding") != "" { // the gateway sets it for a stream
		w.Header().Set("X-Accel-Buffering", "no") // or nginx holds the messages back
	}
	w.claim.EndExecution()
	w.claim.BeginTransfer()
	defer w.claim.EndTransfer()
	_, _ = w.ResponseWriter.Write(data)
	return len(data), nil
}

// FlushError is called after each message of a stream, through http.ResponseController.
func (w *meteredWriter) FlushError() error {
	w.claim.BeginTransfer()
	_ = http.NewResponseController(w.ResponseWriter).Flush()
	w.claim.EndTransfer()
	w.unflushed.Add(-1)
	w.flushed.Give()
	return nil
}

func (w *meteredWriter) Unwrap() http.ResponseWriter { return w.ResponseWriter }

// sendThrough sends a message to the gateway. For a large one, it waits until the client has it.
func (w *meteredWriter) sendThrough(stream grpc.ServerStream, m *framecodec.Raw) error {
	large := len(m.Data) > membudget.Small
	w.unflushed.Add(1)
	err := stream.SendMsg(m)
	for err == nil && large && w.unflushed.Load() > 0 {
		select {
		case <-w.flushed:
		case <-stream.Context().Done():
			err = status.FromContextError(stream.Context().Err()).Err()
		}
	}
	return err
}
