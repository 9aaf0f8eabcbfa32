package loadtest

import (
	"context"
	"errors"
	"fmt"

	"google.golang.org/protobuf/encoding/protowire"

	"github.com/flotilla-kv/flotilla/client"
)

// The apiserver workload imitates the etcd requests of the Kubernetes API server
// (k8s.io/apiserver/pkg/storage/etcd3): gets, namespace lists, updates that compare the revision,
// and events, which are created with a lease. The mix is an estimate, not a recorded trace.

const (
	etcdGrant = "/etcdserverpb.Lease/LeaseGrant"

	// Field numbers.
	grantSeconds, grantedID = 1, 2
	putLease                = 3

	// listPage is the page size that kubectl and controllers use.
	listPage = 500
	// namespaceDigits is the number of key digits that identify a namespace, which gives 4,096
	// namespaces.
	namespaceDigits = 3
	// eventSeconds is the TTL of an event.
	eventSeconds = 3600
)

var errNeedsEtcd = errors.New("this workload needs the etcd API: pass --store etcd and, for Flotilla, the nodes' --etcd addresses as --endpoints")

// asAPIServer runs one operation of the apiserver workload.
func (w *worker) asAPIServer(ctx context.Context, e *Etcd, o *outcome) (found bool, err error) {
	switch o.operation {
	case Read:
		return e.Get(ctx, w.key)
	case Scan:
		o.rows, err = e.list(ctx, w.key[:min(len(w.config.KeyPrefix)+namespaceDigits, len(w.key))])
		return o.rows > 0, err
	}
	fillValue(w.random, w.value, w.config.Compressible)
	if o.operation == ReadModifyWrite {
		return e.compareAndPut(ctx, w.key, w.value)
	}
	key := fmt.Appendf(nil, "event/%s/%016x", w.key, w.random.Uint64())
	return true, e.createWithLease(ctx, key, w.value)
}

// list reads the first page of keys with a prefix. The prefix must end in a digit or letter.
func (e *Etcd) list(ctx context.Context, prefix []byte) (rows int, err error) {
	request := appendField(appendField(nil, rangeKey, prefix), rangeEnd, prefix)
	request[len(request)-1]++
	return e.read(ctx, appendNumber(request, rangeLimit, listPage))
}

// compareAndPut reads a key and writes it if it is unchanged, retrying on conflict.
func (e *Etcd) compareAndPut(ctx context.Context, key, value []byte) (found bool, err error) {
	response, err := e.call(ctx, etcdRange, appendField(nil, rangeKey, key))
	if err != nil {
		return false, err
	}
	revision := uint64(0)
	if err := eachPair(response, func(p etcdPair) { revision = p.revision }); err != nil {
		return false, err
	}
	_, err = e.putAt(ctx, key, value, revision)
	return revision != 0, err
}

// putAt writes a key if it has the given mod revision, and returns its new revision. On a conflict
// it retries with the current one.
func (e *Etcd) putAt(
	ctx context.Context, key, value []byte, revision uint64,
) (client.Version, error) {
	get := appendField(nil, operationRange, appendField(nil, rangeKey, key))
	for {
		request := appendPut(compareRevision(nil, key, revision), key, value)
		response, err := e.call(ctx, etcdTxn, appendField(request, txnFailure, get))
		if err != nil {
			return 0, err
		}
		done, now, err := decodeTxn(response, 1)
		if err != nil {
			return 0, err
		}
		if done {
			return revisionOf(response)
		}
		revision = now[0].revision
	}
}

// createWithLease creates a key with its own lease. The key must not exist.
func (e *Etcd) createWithLease(ctx context.Context, key, value []byte) error {
	response, err := e.call(ctx, etcdGrant, appendNumber(nil, grantSeconds, eventSeconds))
	if err != nil {
		return err
	}
	put := appendField(appendField(nil, putKey, key), putValue, value)
	if err := fields(response, func(number protowire.Number, x uint64, _ []byte) error {
		if number == grantedID {
			put = appendNumber(put, putLease, x)
		}
		return nil
	}); err != nil {
		return err
	}
	request := compareRevision(nil, key, 0)
	request = appendField(request, txnSuccess, appendField(nil, operationPut, put))
	done, _, err := e.txn(ctx, request, 0)
	if err == nil && !done {
		err = fmt.Errorf("create %q: key already exists; use a different --seed", key)
	}
	return err
}
