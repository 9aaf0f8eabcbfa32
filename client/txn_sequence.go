package client

import (
	"bytes"
	"errors"
	"fmt"
	"math"
	"slices"
	"strconv"

	"github.com/flotilla-kv/flotilla/proto/kv"
)

// Sequence allocates the next n numbers from a counter (see [Client.Add]) and returns the last. No
// two committed transactions get the same number, and allocation rarely causes conflicts. As with
// SQL sequences, an attempt that does not commit may leave a gap. The counter keeps its expiry.
//
// Use it instead of Client.Add inside a transaction, where Add could block on the transaction's own
// reservation. If Sequence would have to wait, it reads and writes the counter as part of the
// transaction.
func (tx *Tx) Sequence(key []byte, n int64) (last int64, err error) {
	reader := tx.reader()
	defer reader.observe("Tx.Sequence", key, 0).end(&err)
	const verb = "sequence"
	k, err := internalKey(verb, key)
	if err != nil {
		return 0, err
	}
	if n < 1 {
		return 0, &Error{Verb: verb, Key: key, Kind: ErrInvalid,
			Detail: fmt.Sprintf("requested %d numbers: the count must be at least 1", n)}
	}
	if tx.touched(k) {
		return tx.sequenceInTx(reader, key, n)
	}
	request := &kv.Request{Verb: kv.VerbAdd, Key: k, Value: strconv.AppendInt(nil, n, 10)}
	spareLock(request)
	if tx.reserved {
		// Waiting could block on this transaction's own reservation. Send a new ticket, which holds
		// no reservation, so that the node rejects the request instead of queueing it.
		request.Ticket = tx.c.ticket()
	}
	r, cause := tx.c.env.Do(reader.context(), request)
	switch r.Code {
	case kv.CodeOK:
		return strconv.ParseInt(string(r.Value), 10, 64)
	case kv.CodeLocked, kv.CodeUnknownOutcome: // at worst, some numbers are skipped
		return tx.sequenceInTx(reader, key, n)
	}
	return 0, failure(verb, key, &r, cause)
}

// touched reports whether the transaction has read or written an internal key, or has ended.
func (tx *Tx) touched(k []byte) bool {
	tx.mu.Lock()
	defer tx.mu.Unlock()
	tx.indexBatches()
	if _, written := tx.writes.Get(string(k)); written || tx.reads[string(k)] != nil || tx.ended {
		return true
	}
	return slices.ContainsFunc(tx.spans, func(c kv.Check) bool {
		return bytes.Compare(c.Key, k) <= 0 && bytes.Compare(k, c.End) < 0
	})
}

func (tx *Tx) sequenceInTx(reader Reader, key []byte, n int64) (int64, error) {
	tx.sequenceMu.Lock()
	defer tx.sequenceMu.Unlock()
	r, err := reader.Get(key)
	if errors.Is(err, ErrNotFound) {
		r.Value = []byte("0")
	} else if err != nil {
		return 0, err
	}
	last, err := strconv.ParseInt(string(r.Value), 10, 64)
	if err != nil || last > math.MaxInt64-n {
		return 0, &Error{Verb: "sequence", Key: key, Kind: ErrConflict,
			Detail: "the value or the sum is not a 64-bit integer"}
	}
	tx.mu.Lock()
	_, written := tx.writes.Get(string(kv.UserKey(nil, key)))
	tx.mu.Unlock()
	if written || !r.Expires.IsZero() {
		tx.Add(key, n) // keeps the expiry or the session
	} else {
		tx.Put(key, strconv.AppendInt(nil, last+n, 10)) // allows a parallel commit
	}
	return last + n, nil
}
