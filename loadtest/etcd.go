package loadtest

import (
	"context"

	"google.golang.org/protobuf/encoding/protowire"
)

// Etcd is a client for an etcd v3 cluster. It encodes the few fields that the workloads need
// itself, to avoid depending on etcd's client library. Reads are linearizable.
type Etcd struct{ grpcPool }

const (
	etcdPut   = "/etcdserverpb.KV/Put"
	etcdRange = "/etcdserverpb.KV/Range"
)

// Field numbers of etcd's requests and responses.
const (
	putKey, putValue               = 1, 2
	rangeKey, rangeEnd, rangeLimit = 1, 2, 3
	rangeResponsePairs             = 2
)

// OpenEtcd opens count connections, at least one per endpoint, and waits for a first response.
func OpenEtcd(ctx context.Context, endpoints []string, count int) (*Etcd, error) {
	e := &Etcd{}
	return e, e.open(ctx, "etcd", endpoints, count, e)
}

// Get performs a linearizable read of a key.
func (e *Etcd) Get(ctx context.Context, key []byte) (bool, error) {
	rows, err := e.read(ctx, appendField(nil, rangeKey, key))
	return rows > 0, err
}

// Put writes a key.
func (e *Etcd) Put(ctx context.Context, key, value []byte) error {
	request := make([]byte, 0, len(key)+len(value)+16)
	request = appendField(request, putKey, key)
	request = appendField(request, putValue, value)
	_, err := e.call(ctx, etcdPut, request)
	return err
}

// ReadModifyWrite reads a key, then writes it.
func (e *Etcd) ReadModifyWrite(ctx context.Context, key, value []byte) (bool, error) {
	return getThenPut(ctx, e, key, value)
}

// Scan reads up to limit rows.
func (e *Etcd) Scan(ctx context.Context, start []byte, limit int) (int, error) {
	request := appendField(nil, rangeKey, start)
	request = appendField(request, rangeEnd, []byte{0}) // to the end of the keyspace
	request = protowire.AppendTag(request, rangeLimit, protowire.VarintType)
	request = protowire.AppendVarint(request, uint64(limit))
	return e.read(ctx, request)
}

func (e *Etcd) read(ctx context.Context, request []byte) (rows int, err error) {
	return e.countRows(ctx, etcdRange, request, rangeResponsePairs)
}

func appendField(dst []byte, number protowire.Number, b []byte) []byte {
	dst = protowire.AppendTag(dst, number, protowire.BytesType)
	return protowire.AppendBytes(dst, b)
}

var _ Store = (*Etcd)(nil)
