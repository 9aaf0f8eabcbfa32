package loadtest

import (
	"context"
	"fmt"

	"google.golang.org/protobuf/encoding/protowire"
)

const etcdTxn = "/etcdserverpb.KV/Txn"

// Field numbers of etcd's transactions.
const (
	txnCompare, txnSuccess, txnFailure            = 1, 2, 3
	operationRange, operationPut                  = 1, 2
	compareTarget, compareKey, compareModRevision = 2, 3, 6
	txnSucceeded, txnResponses                    = 2, 3
	responseRange                                 = 1
	pairKey, pairModRevision, pairValue           = 1, 3, 5

	targetMod = 2 // compare the mod revision
)

// etcdPair is an etcd key-value pair. A missing key has revision 0.
type etcdPair struct {
	key, value []byte
	revision   uint64
}

// Transact reads all keys with one request and writes with a second that compares their revisions.
// On a conflict the second request returns the current values, as in etcd's own client.
func (e *Etcd) Transact(
	ctx context.Context, keys [][]byte, change func(values [][]byte) ([][]byte, error),
) error {
	var reads []byte
	for _, k := range keys {
		read := appendField(nil, operationRange, appendField(nil, rangeKey, k))
		reads = appendField(reads, txnFailure, read)
	}
	// No key has this revision, so the comparison fails and the keys are read.
	_, pairs, err := e.txn(ctx, append(compareRevision(nil, keys[0], 1<<62), reads...), len(keys))
	for {
		if err != nil {
			return err
		}
		values := make([][]byte, len(keys))
		for i, p := range pairs {
			values[i] = p.value
		}
		writes, err := change(values)
		if err != nil {
			return err
		}
		var request, puts []byte
		for i, k := range keys {
			request = compareRevision(request, k, pairs[i].revision)
			if writes[i] != nil {
				puts = appendPut(puts, k, writes[i])
			}
		}
		if puts == nil {
			return nil // nothing to write, and the read was already a consistent snapshot
		}
		done, now, err := e.txn(ctx, append(append(request, puts...), reads...), len(keys))
		if err != nil || done {
			return err
		}
		pairs = now
	}
}

// PutAll writes the keys in one transaction.
func (e *Etcd) PutAll(ctx context.Context, keys, values [][]byte) error {
	var request []byte
	for i, key := range keys {
		request = appendPut(request, key, values[i])
	}
	_, err := e.call(ctx, etcdTxn, request)
	return err
}

// appendPut appends a put to a transaction's success branch.
func appendPut(dst, key, value []byte) []byte {
	put := appendField(appendField(nil, putKey, key), putValue, value)
	return appendField(dst, txnSuccess, appendField(nil, operationPut, put))
}

func appendNumber(dst []byte, number protowire.Number, x uint64) []byte {
	return protowire.AppendVarint(protowire.AppendTag(dst, number, protowire.VarintType), x)
}

func compareRevision(dst, key []byte, revision uint64) []byte {
	c := appendNumber(nil, compareTarget, targetMod)
	c = appendField(c, compareKey, key)
	return appendField(dst, txnCompare, appendNumber(c, compareModRevision, revision))
}

// txn sends a transaction. If the comparison fails, it returns the pairs read by the failure
// branch, one per key.
func (e *Etcd) txn(
	ctx context.Context, request []byte, keys int,
) (done bool, pairs []etcdPair, err error) {
	response, err := e.call(ctx, etcdTxn, request)
	if err != nil {
		return false, nil, err
	}
	return decodeTxn(response, keys)
}

func decodeTxn(response []byte, keys int) (done bool, pairs []etcdPair, err error) {
	err = fields(response, func(number protowire.Number, x uint64, b []byte) error {
		switch number {
		case txnSucceeded:
			done = x != 0
		case txnResponses:
			pairs = append(pairs, etcdPair{})
			return fields(b, func(number protowire.Number, _ uint64, b []byte) error {
				if number != responseRange {
					return nil
				}
				return eachPair(b, func(p etcdPair) { pairs[len(pairs)-1] = p })
			})
		}
		return nil
	})
	if err == nil && !done && len(pairs) != keys {
		err = fmt.Errorf("transaction: etcd returned %d keys, expected %d", len(pairs), keys)
	}
	return done, pairs, err
}

// Snapshot reads a span at one revision, with a single request.
func (e *Etcd) Snapshot(
	ctx context.Context, start, end []byte, see func(key, value []byte),
) error {
	request := appendField(appendField(nil, rangeKey, start), rangeEnd, end)
	response, err := e.call(ctx, etcdRange, request)
	if err != nil {
		return err
	}
	return eachPair(response, func(p etcdPair) { see(p.key, p.value) })
}

// eachPair calls see for each pair in a range response.
func eachPair(response []byte, see func(p etcdPair)) error {
	return fields(response, func(number protowire.Number, _ uint64, b []byte) error {
		if number != rangeResponsePairs {
			return nil
		}
		p := etcdPair{value: []byte{}} // distinguishes an empty value from a missing key
		err := fields(b, func(number protowire.Number, x uint64, b []byte) error {
			switch number {
			case pairKey:
				p.key = b
			case pairValue:
				p.value = b
			case pairModRevision:
				p.revision = x
			}
			return nil
		})
		see(p)
		return err
	})
}

// fields calls see for each field of a message, with x set for varints and b for bytes.
func fields(
	message []byte, see func(number protowire.Number, x uint64, b []byte) error,
) error {
	for len(message) > 0 {
		number, kind, n := protowire.ConsumeTag(message)
		if n < 0 {
			return fmt.Errorf("decode the response: %w", protowire.ParseError(n))
		}
		message = message[n:]
		var x uint64
		var b []byte
		switch kind {
		case protowire.VarintType:
			x, n = protowire.ConsumeVarint(message)
		case protowire.BytesType:
			b, n = protowire.ConsumeBytes(message)
		default:
			n = protowire.ConsumeFieldValue(number, kind, message)
		}
		if n < 0 {
			return fmt.Errorf("decode the response: %w", protowire.ParseError(n))
		}
		message = message[n:]
		if err := see(number, x, b); err != nil {
			return err
		}
	}
	return nil
}

var _ Transactor = (*Etcd)(nil)
