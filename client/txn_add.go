package client

import (
	"bytes"
	"cmp"
	"strconv"

	"github.com/flotilla-kv/flotilla/proto/kv"
)

// Add buffers an addition to a counter (see [Client.Add]), which the commit applies to the value
// that the counter has by then. Transactions that add to the same counter therefore do not
// conflict, and their functions do not run again. Reading the counter in the transaction returns
// the sum, and makes a concurrent addition a conflict after all.
//
// If the value is not an integer or the sum overflows int64, the transaction fails with
// [ErrInvalid]. The options are those of [Client.AddWith].
//
// A key that this transaction has attached to a session stays attached.
//
// Commits that add to the same counters do not wait for each other either, in whichever ranges
// those are. Several may then get the same version, so do not read the counter at a commit's
// version to draw a unique number: use [Tx.Sequence] or [Client.Add].
func (tx *Tx) Add(key []byte, delta int64, opts ...CompareOption) {
	k, err := internalKey("add", key)
	lifetime, invalid := tx.lifetimeOf("add", key, opts)
	if err = cmp.Or(err, invalid); lifetime == kv.Keep {
		lifetime = 0 // an addition keeps the expiry anyway
	}
	op := kv.Op{Key: k, Value: strconv.AppendInt(nil, delta, 10), Lifetime: lifetime, Add: true}
	tx.mu.Lock()
	defer tx.mu.Unlock()
	if own, ok := tx.writes.Get(string(k)); ok && err == nil {
		op.Value, err = addTo(key, own.Value, op.Value) // a deletion has a nil value
		op.Add, op.Lifetime = own.Add, cmp.Or(own.Lifetime, lifetime)
		if own.Lifetime == kv.Keep && lifetime != 0 {
			err = errKeepAndAdd(k)
		}
	}
	tx.setLocked(op, err)
}

// errKeepAndAdd refuses two writes to an internal key whose expiry no single write can express.
func errKeepAndAdd(k []byte) error {
	return invalidOption("add", k[1:], "a transaction cannot combine KeepTTL and an Add with a TTL on one key: read the key, and pass its expiry to CopyExpiry")
}

// addTo returns the sum of two decimal integers. A nil value counts as 0.
func addTo(key, value, delta []byte) ([]byte, error) {
	sum, ok := kv.Sum(value, delta)
	if !ok {
		return nil, &Error{
			Verb: "add", Key: bytes.Clone(key), Kind: ErrInvalid,
			Detail: "the value or the sum is not a 64-bit integer",
		}
	}
	return sum, nil
}
