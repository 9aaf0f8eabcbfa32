package loadtest

import (
	"context"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/encoding/protowire"
)

// Field numbers of etcd's messages.
const (
	rangeRevision, rangeSerializable = 4, 7
	operationDelete, deleteKey       = 3, 1
)

// etcdSTM is a transaction in the style of etcd's STM package. The first read is linearizable and
// fixes the revision. Later reads are served at that revision by the same member, without a quorum.
// The commit compares the revisions of all keys that were read.
type etcdSTM struct {
	ctx              context.Context
	conn             *grpc.ClientConn
	revision         uint64
	compares, writes []byte
}

func (e *Etcd) newSTM(ctx context.Context) *etcdSTM { return &etcdSTM{ctx: ctx, conn: e.conn()} }

// View runs f on one revision.
func (e *Etcd) View(ctx context.Context, f func(Reader) error) error { return f(e.newSTM(ctx)) }

// Update runs f until its reads are unchanged at the commit.
func (e *Etcd) Update(ctx context.Context, f func(Tx) error) error {
	for {
		s := e.newSTM(ctx)
		if err := f(s); err != nil || s.writes == nil {
			return err
		}
		if done, _, err := e.txn(ctx, append(s.compares, s.writes...), 0); done || err != nil {
			return err
		}
	}
}

// rangeFrom begins a range request.
func (s *etcdSTM) rangeFrom(key []byte) []byte {
	request := appendField(nil, rangeKey, key)
	if s.revision == 0 {
		return request
	}
	return appendNumber(appendNumber(request, rangeRevision, s.revision), rangeSerializable, 1)
}

// read sends a request, and keeps the revision of the first response.
func (s *etcdSTM) read(method string, request []byte) (response []byte, err error) {
	if err := s.conn.Invoke(s.ctx, method, &request, &response); err != nil || s.revision != 0 {
		return response, err
	}
	return response, fields(response, func(number protowire.Number, _ uint64, b []byte) error {
		if number != responseHeader {
			return nil
		}
		return fields(b, func(number protowire.Number, x uint64, _ []byte) error {
			if number == headerRevision {
				s.revision = x
			}
			return nil
		})
	})
}

// Get reads one key with a range request, and several with one transaction.
func (s *etcdSTM) Get(keys ...[]byte) (values [][]byte, err error) {
	pairs := make([]etcdPair, 1)
	var request, response []byte
	if len(keys) == 1 {
		if response, err = s.read(etcdRange, s.rangeFrom(keys[0])); err == nil {
			err = eachPair(response, func(p etcdPair) { pairs[0] = p })
		}
	} else {
		for _, k := range keys {
			read := appendField(nil, operationRange, s.rangeFrom(k))
			request = appendField(request, txnSuccess, read)
		}
		if response, err = s.read(etcdTxn, request); err == nil {
			_, pairs, err = decodeTxn(response, len(keys))
		}
	}
	if err != nil {
		return nil, err
	}
	for i, p := range pairs {
		s.compares = compareRevision(s.compares, keys[i], p.revision)
		values = append(values, p.value)
	}
	return values, nil
}

func (s *etcdSTM) Scan(start, end []byte, limit int) (keys, values [][]byte, err error) {
	request := appendField(s.rangeFrom(start), rangeEnd, end)
	response, err := s.read(etcdRange, appendNumber(request, rangeLimit, uint64(limit)))
	if err != nil {
		return nil, nil, err
	}
	err = eachPair(response, func(p etcdPair) {
		keys, values = append(keys, p.key), append(values, p.value)
	})
	return keys, values, err
}

func (s *etcdSTM) Put(key, value []byte) { s.writes = appendPut(s.writes, key, value) }

func (s *etcdSTM) Delete(key []byte) {
	op := appendField(nil, operationDelete, appendField(nil, deleteKey, key))
	s.writes = appendField(s.writes, txnSuccess, op)
}

var _ Interactive = (*Etcd)(nil)
