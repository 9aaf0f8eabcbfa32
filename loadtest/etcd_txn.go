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
	txnSucceeded, txnAnswers                      = 2, 3
	answerRange                                   = 1
	pairKey, pairModRevision, pairValue           = 1, 3, 5

	targetMod = 2 // compare the revision of the last change
)

// etcdPair is a key as etcd knows it. A key that does not exist has revision 0.
type etcdPair struct {
	key, value []byte
	revision   uint64
}

// Transact reads all keys with one request, and writes with a second one, which compares their
// revisions. If they have changed, the second one returns what they are now, as in the
// transactions of etcd's own client.
func (e *Etcd) Transact(
	ctx context.Context, keys [][]byte, change func(values [][]byte) ([][]byte, error),
) error {
	var reads []byte
	for _, k := range keys {
		read := appendField(nil, operationRange, appendField(nil, rangeKey, k))
		reads = appendField(reads, txnFailure, read)
	}
	// No key has this revision: nothing is written, and the keys are read.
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
			return nil // the read saw one revision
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

// appendPut appends a put to what a transaction does if its comparisons hold.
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

// txn sends a transaction. If its comparison failed, it returns the pairs that the transaction has
// read instead, one for each key.
func (e *Etcd) txn(
	ctx context.Context, request []byte, keys int,
) (done bool, pairs []etcdPair, err error) {
	answer, err := e.call(ctx, etcdTxn, request)
	if err != nil {
		return false, nil, err
	}
	err = fields(answer, func(number protowire.Number, x uint64, b []byte) error {
		switch number {
		case txnSucceeded:
			done = x != 0
		case txnAnswers:
			pairs = append(pairs, etcdPair{})
			return fields(b, func(number protowire.Number, _ uint64, b []byte) error {
				if number != answerRange {
					return nil
				}
				return eachPair(b, func(p etcdPair) { pairs[len(pairs)-1] = p })
			})
		}
		return nil
	})
	if err == nil && !done && len(pairs) != keys {
		err = fmt.Errorf("transaction: etcd answers with %d keys instead of %d", len(pairs), keys)
	}
	return done, pairs, err
}

// Snapshot reads a span with one request: it sees one revision.
func (e *Etcd) Snapshot(
	ctx context.Context, start, end []byte, see func(key, value []byte),
) error {
	request := appendField(appendField(nil, rangeKey, start), rangeEnd, end)
	answer, err := e.call(ctx, etcdRange, request)
	if err != nil {
		return err
	}
	return eachPair(answer, func(p etcdPair) { see(p.key, p.value) })
}

// eachPair calls see with the pairs of an answer to a range request.
func eachPair(answer []byte, see func(p etcdPair)) error {
	return fields(answer, func(number protowire.Number, _ uint64, b []byte) error {
		if number != rangeAnswerPairs {
			return nil
		}
		p := etcdPair{value: []byte{}} // empty is not absent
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

// fields calls see with each field of a message: x of a number, b of bytes.
func fields(
	message []byte, see func(number protowire.Number, x uint64, b []byte) error,
) error {
	for len(message) > 0 {
		number, kind, n := protowire.ConsumeTag(message)
		if n < 0 {
			return fmt.Errorf("answer of etcd: %w", protowire.ParseError(n))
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
			return fmt.Errorf("answer of etcd: %w", protowire.ParseError(n))
		}
		message = message[n:]
		if err := see(number, x, b); err != nil {
			return err
		}
	}
	return nil
}

var _ Transactor = (*Etcd)(nil)
