package loadtest

import (
	"context"
	"fmt"
	"iter"
	"sync"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/flotilla-kv/flotilla/client"
)

// The node-leases workload imitates the main write load of a large Kubernetes cluster. Each record
// is a node's Lease object, and the nodes renew them in turn. An API server knows an object's
// revision from its cache, so a renewal is one transaction that compares the revision and puts.
// Every API server watches all records with prev_kv, and the history is compacted periodically.

const (
	etcdCompact     = "/etcdserverpb.KV/Compact"
	compactRevision = 1 // field number
)

// nodeLeases is an etcd client whose writes and watches are those of an API server.
type nodeLeases struct {
	*Etcd
	mu        sync.Mutex
	revisions map[string]uint64 // latest known mod revision, by key
	newest    uint64            // highest revision seen
}

// openNodeLeases lists the records in [start, end) to learn their revisions.
func openNodeLeases(ctx context.Context, e *Etcd, start, end []byte) (*nodeLeases, error) {
	l := &nodeLeases{Etcd: e, revisions: map[string]uint64{}}
	request := appendField(appendField(nil, rangeKey, start), rangeEnd, end)
	response, err := e.call(ctx, etcdRange, request)
	if err == nil {
		err = eachPair(response, func(p etcdPair) { l.observe(p.key, p.revision) })
	}
	if err != nil {
		return nil, fmt.Errorf("list node leases: %w", err)
	}
	return l, nil
}

func (l *nodeLeases) observe(key []byte, revision uint64) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.revisions[string(key)] = max(l.revisions[string(key)], revision)
	l.newest = max(l.newest, revision)
}

// PutVersion writes a key if it has the known revision, and retries on conflict.
func (l *nodeLeases) PutVersion(ctx context.Context, key, value []byte) (client.Version, error) {
	l.mu.Lock()
	revision := l.revisions[string(key)]
	l.mu.Unlock()
	version, err := l.putAt(ctx, key, value, revision)
	if err == nil {
		l.observe(key, uint64(version))
	}
	return version, err
}

// Watch watches a span with prev_kv.
func (l *nodeLeases) Watch(
	ctx context.Context, watcher int, start, end []byte,
) iter.Seq2[client.Batch, error] {
	return l.watch(ctx, watcher, appendNumber(watchRequest(start, end), watchPrevKV, 1))
}

// compactEvery compacts the history up to the revision of one interval earlier, as the API server
// does, until ctx is done. It returns the number of compactions.
func (l *nodeLeases) compactEvery(ctx context.Context, interval time.Duration) (int, error) {
	ticker := time.NewTicker(interval)
	defer ticker.Stop()
	for done := 0; ; {
		l.mu.Lock()
		revision := l.newest
		l.mu.Unlock()
		select {
		case <-ticker.C:
		case <-ctx.Done():
			return done, nil
		}
		_, err := l.call(ctx, etcdCompact, appendNumber(nil, compactRevision, revision))
		switch {
		case err == nil:
			done++
		case ctx.Err() == nil && status.Code(err) != codes.OutOfRange: // not "already compacted"
			return done, fmt.Errorf("compact to revision %d: %w", revision, err)
		}
	}
}
