package restore

import (
	"cmp"
	"context"
	"errors"
	"io"
	"slices"
	"time"

	"golang.org/x/sync/semaphore"

	"github.com/flotilla-kv/flotilla/backup/format"
	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/rows"
	"github.com/flotilla-kv/flotilla/ops"
	"github.com/flotilla-kv/flotilla/ops/bulk"
	"github.com/flotilla-kv/flotilla/ops/keyspaces"
	"github.com/flotilla-kv/flotilla/ops/mode"
	"github.com/flotilla-kv/flotilla/ops/record"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

const (
	retryDelay = ops.RetryDelay
	// pollInterval is the pause between reads while waiting for another process.
	pollInterval = 250 * time.Millisecond
)

// cluster sends requests to the destination, each within a timeout.
type cluster struct {
	ops.Conn
	records *record.Store
	mode    *mode.Switch
	writing *semaphore.Weighted // held during a standby's batch
}

func newCluster(c *client.Client, timeout time.Duration) *cluster {
	conn := ops.Conn{Client: c, Timeout: cmp.Or(timeout, defaultTimeout)}
	return &cluster{conn, record.New(c), mode.New(conn), semaphore.NewWeighted(1)}
}

// retry is ops.Retry for a cluster.
func retry[T any](
	ctx context.Context, c *cluster, call func(context.Context) (T, error),
) (T, error) {
	return ops.Retry(ctx, c.Conn, call)
}

// callAdmin is ops.Call with retries.
func callAdmin[Service, Request, Reply any](
	ctx context.Context, c *cluster, method ops.Method[Service, Request, Reply], r Request,
) (Reply, error) {
	return retry(ctx, c, func(ctx context.Context) (Reply, error) {
		return ops.Call(ctx, c, method, r)
	})
}

// do sends a request. CodeNotFound is not an error.
func (c *cluster) do(ctx context.Context, request *kv.Request) (*kv.Response, error) {
	response, err := c.Do(ctx, request.Verb.String(), request)
	if err != nil && response.Code != kv.CodeNotFound {
		return nil, err
	}
	return response, nil
}

// now returns the cluster's time, according to the leader of the system range.
func (c *cluster) now(ctx context.Context) (hlc.Timestamp, error) {
	ctx, cancel := c.Limit(ctx)
	defer cancel()
	return bulk.Now(ctx, c.Raw(), []byte{kv.SystemPrefix}, []byte{kv.SystemPrefix + 1})
}

// discardHistory makes all earlier versions, watch positions and request IDs too old.
func (c *cluster) discardHistory(ctx context.Context) error {
	all := format.AllKeys()
	return bulk.RaiseThreshold(ctx, c.Raw(), all.Start, all.End, c.Timeout)
}

// first returns the first row in a span. Its key is nil if there is none.
func (c *cluster) first(ctx context.Context, span format.Span) (rows.Row, error) {
	row, err := bulk.Export(ctx, c.Raw(), bulk.ExportOptions{
		Start: span.Start, End: span.End, PageBytes: 1, Timeout: c.Timeout,
	}).Next()
	if errors.Is(err, io.EOF) {
		return rows.Row{}, nil
	}
	return row, err
}

// keyspaceHeads returns the heads of all keyspaces that have a range, even if they have no rows.
func (c *cluster) keyspaceHeads(ctx context.Context) ([][]byte, error) {
	span := prefixSpan(kv.KeyspacePrefix)
	starts, err := bulk.Boundaries(ctx, c.Raw(), span.Start, span.End, c.Timeout)
	return slices.DeleteFunc(starts, func(key []byte) bool { return !kv.IsKeyspaceHead(key) }), err
}

// stat is keyspaces.Stat with retries.
func (c *cluster) stat(ctx context.Context, name string) (keyspaces.State, error) {
	return retry(ctx, c, func(ctx context.Context) (keyspaces.State, error) {
		return keyspaces.Stat(ctx, c.Client, name)
	})
}

func invalidf(format string, args ...any) error {
	return ops.Errorf(client.ErrInvalid, format, args...)
}
