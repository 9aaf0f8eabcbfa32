package loadtest

import (
	"bytes"
	"context"
	"crypto/rand"
	"encoding/base64"
	"errors"
	"fmt"
	"io"
	"net/http"
	"strings"
	"sync/atomic"
)

// JSON is a client for HTTP/JSON: Flotilla's public API, or etcd's gateway. Each call in flight has
// its own HTTP/1.1 connection.
type JSON struct {
	dialect    JSONDialect
	requestIDs bool
	urls       []string
	client     http.Client
	next       atomic.Uint64
}

// JSONDialect holds the paths of a store, and the formats of its requests.
type JSONDialect struct{ readPath, writePath, get, scan, put string }

// APIDialect is that of Flotilla's public API.
func APIDialect() JSONDialect {
	return JSONDialect{
		"/v1/read", "/v1/commit", `{"keys":["%s"]}`, `{"spans":[{"start":"%s"}],"limit":%d}`,
		`{"writes":[{"key":"%s","put":"%s"}]}`,
	}
}

// EtcdDialect is that of etcd's gateway.
func EtcdDialect() JSONDialect {
	return JSONDialect{
		"/v3/kv/range", "/v3/kv/put", `{"key":"%s"}`, `{"key":"%s","range_end":"AA==","limit":%d}`,
		`{"key":"%s","value":"%s"}`,
	}
}

// maxIdleConnections exceeds any useful number of clients, so that connections are reused.
const maxIdleConnections = 1 << 16

// OpenJSON waits for a first response. With requestIDs, each put has an Idempotency-Key.
func OpenJSON(
	ctx context.Context, d JSONDialect, endpoints []string, requestIDs bool,
) (*JSON, error) {
	if len(endpoints) == 0 {
		return nil, errors.New("open an HTTP store: no endpoint given")
	}
	j := &JSON{dialect: d, requestIDs: requestIDs}
	j.client.Transport = &http.Transport{
		MaxIdleConnsPerHost: maxIdleConnections, DisableCompression: true,
	}
	for _, e := range endpoints {
		j.urls = append(j.urls, "http://"+strings.TrimPrefix(e, "http://"))
	}
	if _, err := j.Get(ctx, []byte("probe")); err != nil {
		return nil, errors.Join(fmt.Errorf("open %s: %w", strings.Join(j.urls, ","), err), j.Close())
	}
	return j, nil
}

// statusError is a response whose status is not 200.
type statusError struct {
	status int
	body   []byte
}

func (e statusError) Error() string {
	return fmt.Sprintf("HTTP status %d: %.200s", e.status, bytes.TrimSpace(e.body))
}

// post sends a request, and returns the number of rows in the response.
func (j *JSON) post(ctx context.Context, path, format string, args ...any) (rows int, err error) {
	body, err := j.exchange(ctx, path, bytes.NewReader(fmt.Appendf(nil, format, args...)))
	return bytes.Count(body, []byte(`"key":`)), err // base64 has no quotes
}

// exchange sends a request to the next endpoint, and returns the response's body.
func (j *JSON) exchange(ctx context.Context, path string, request io.Reader) ([]byte, error) {
	url := j.urls[j.next.Add(1)%uint64(len(j.urls))] + path
	r, err := http.NewRequestWithContext(ctx, http.MethodPost, url, request)
	if err != nil {
		return nil, err
	}
	if j.requestIDs && path == j.dialect.writePath {
		r.Header.Set("Idempotency-Key", rand.Text())
	}
	response, err := j.client.Do(r)
	if err != nil {
		return nil, err
	}
	body, err := io.ReadAll(response.Body)
	if _ = response.Body.Close(); err == nil && response.StatusCode != http.StatusOK {
		err = statusError{response.StatusCode, body}
	}
	return body, err
}

func base64Of(b []byte) string { return base64.StdEncoding.EncodeToString(b) }

// Get performs a linearizable read of a key.
func (j *JSON) Get(ctx context.Context, key []byte) (bool, error) {
	rows, err := j.post(ctx, j.dialect.readPath, j.dialect.get, base64Of(key))
	return rows > 0, err
}

// Put writes a key.
func (j *JSON) Put(ctx context.Context, key, value []byte) error {
	_, err := j.post(ctx, j.dialect.writePath, j.dialect.put, base64Of(key), base64Of(value))
	return err
}

// ReadModifyWrite reads a key, then writes it.
func (j *JSON) ReadModifyWrite(ctx context.Context, key, value []byte) (bool, error) {
	return getThenPut(ctx, j, key, value)
}

// Scan reads up to limit rows.
func (j *JSON) Scan(ctx context.Context, start []byte, limit int) (int, error) {
	return j.post(ctx, j.dialect.readPath, j.dialect.scan, base64Of(start), limit)
}

// ErrorKind returns the HTTP status, if there is one.
func (j *JSON) ErrorKind(err error) string {
	if e, ok := errors.AsType[statusError](err); ok {
		return fmt.Sprint("status ", e.status)
	} else if errors.Is(err, context.DeadlineExceeded) {
		return "timeout"
	}
	return "unavailable"
}

// Close closes the connections.
func (j *JSON) Close() error {
	j.client.CloseIdleConnections()
	return nil
}

var _ Store = (*JSON)(nil)
