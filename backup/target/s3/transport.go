package s3

import (
	"bufio"
	"bytes"
	"cmp"
	"context"
	"errors"
	"io"
	"net/http"
	"strings"
	"sync/atomic"
	"time"
)

const (
	// progressBytes must be transferred within each timeout, so a trickle counts as a stall.
	progressBytes = 64 << 10
	// An upload's progress is invisible while its bytes are in the socket's buffer. It gets the
	// additional time that up to socketBytes take at minRate per second.
	socketBytes, minRate = 4 << 20, 64 << 10
)

var (
	errStalled = errors.New("the store stopped responding")
	errNotS3   = errors.New("the response is not from an S3 store, but from a proxy or another server")
)

// Keys of a request's context.
type (
	// timeoutKey holds the time.Duration for which the request may make no progress.
	timeoutKey struct{}
	// nextPageKey holds a func() that runs before a listing requests any page but the first. It
	// may cancel the context to prevent that.
	nextPageKey struct{}
)

// transport ends requests that make no progress, and rejects successful responses that are not from
// the store. It also carries the requests for credentials.
type transport struct {
	base    http.RoundTripper
	reached atomic.Bool // a server has responded with something other than 404
}

// RoundTrip implements http.RoundTripper.
func (t *transport) RoundTrip(req *http.Request) (*http.Response, error) {
	query := req.URL.Query()
	if next, ok := req.Context().Value(nextPageKey{}).(func()); ok && query.Has("continuation-token") {
		if next(); req.Context().Err() != nil {
			return nil, req.Context().Err()
		}
	}
	timeout, _ := req.Context().Value(timeoutKey{}).(time.Duration)
	timeout = cmp.Or(timeout, maxTimeout) +
		time.Duration(min(req.ContentLength, socketBytes)/minRate)*time.Second
	ctx, cancel := context.WithCancelCause(req.Context())
	//lint:allow clock a timeout for real network requests
	timer := time.AfterFunc(timeout, func() { cancel(errStalled) })
	progress, end := func() { timer.Reset(timeout) }, func() { timer.Stop(); cancel(nil) }
	if req = req.WithContext(ctx); req.ContentLength > 0 {
		req.Body = &meteredBody{reader: req.Body, progress: progress, close: req.Body.Close}
	}
	resp, err := t.base.RoundTrip(req)
	if err != nil {
		err = cmp.Or(context.Cause(ctx), err)
		end()
		return nil, err
	}
	progress()
	raw, buffered := resp.Body, bufio.NewReader(resp.Body)
	resp.Body = &meteredBody{reader: buffered, progress: progress, close: func() error {
		defer end()
		return raw.Close()
	}}
	if err := checkSuccess(req, resp, buffered); err != nil {
		_ = resp.Body.Close() // read-only
		return nil, err
	}
	if resp.StatusCode != http.StatusNotFound {
		t.reached.Store(true)
	}
	return resp, nil
}

// checkSuccess rejects a page with status 200, such as a proxy's maintenance notice. The library
// would take it for an empty listing, a stored object or the object's content.
func checkSuccess(req *http.Request, resp *http.Response, body *bufio.Reader) error {
	switch query := req.URL.Query(); {
	case resp.StatusCode != http.StatusOK || req.Header.Get("X-Amz-Content-Sha256") == "":
	case query.Has("list-type"):
		head, err := body.Peek(512)
		if err != nil && err != io.EOF {
			return err
		}
		if !bytes.Contains(head, []byte("ListBucket")) && !bytes.Contains(head, []byte("ListObjects")) {
			return errNotS3
		}
	case req.Method == http.MethodPut:
		if resp.Header.Get("ETag") == "" && resp.Header.Get("X-Amz-Request-Id") == "" {
			return errNotS3
		}
	case !query.Has("location") && resp.ContentLength != 0 &&
		strings.HasPrefix(resp.Header.Get("Content-Type"), "text/html") &&
		resp.Header.Get("X-Amz-Request-Id") == "":
		return errNotS3
	}
	return nil
}

// meteredBody calls progress after every progressBytes.
type meteredBody struct {
	reader   io.Reader
	progress func()
	close    func() error
	count    int
}

// Read implements io.Reader.
func (b *meteredBody) Read(p []byte) (int, error) {
	n, err := b.reader.Read(p[:min(len(p), progressBytes)])
	if b.count += n; b.count >= progressBytes {
		b.count = 0
		b.progress()
	}
	return n, err
}

// Close implements io.Closer.
func (b *meteredBody) Close() error { return b.close() }
