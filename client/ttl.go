package client

import (
	"bytes"
	"cmp"
	"context"
	"math"
	"time"

	"github.com/flotilla-kv/flotilla/proto/kv"
)

// MaxTTL is the longest time to live of a key: 100 years.
const MaxTTL = kv.MaxTTL

// TTL makes a written value expire d after the write, according to the cluster's clocks. It needs
// no session and no running client. Pass it to [Client.PutWith], [Tx.PutWith], [Client.AddWith],
// [Client.CompareAndSwap] or [PutOp]:
//
//	_, err := c.PutWith(ctx, key, value, client.TTL(30*time.Minute))
//
// From its expiry on, the key does not exist for reads, conditions and transactions, and watchers
// receive its deletion shortly afterwards. A snapshot from before the expiry still has the key.
// Each write sets a new expiry or, without this option, removes it. Additions and [KeepTTL]
// keep it, and [Client.SetTTL] changes it without a new value.
//
// d is rounded up to a millisecond. Unless it is positive and at most [MaxTTL], the write fails
// with [ErrInvalid]. Every node of the cluster must support TTLs.
func TTL(d time.Duration) CompareOption {
	return func(o *kv.Op) { o.Lifetime = kv.For(d) }
}

// ExpiresAt is like [TTL], for a fixed time. A value that is written after that time has already
// expired. With the zero time, the write fails with [ErrInvalid]; see [CopyExpiry].
func ExpiresAt(t time.Time) CompareOption {
	var lifetime kv.Lifetime
	switch {
	case t.IsZero():
		lifetime = zeroTime
	case t.Before(time.UnixMilli(1)):
		lifetime = kv.Until(-1) // out of range
	case t.After(time.UnixMilli(kv.MaxExpiry)):
		lifetime = kv.Until(kv.MaxExpiry + 1) // out of range
	default:
		lifetime = kv.Until(t.UnixMilli())
	}
	return func(o *kv.Op) { o.Lifetime = lifetime }
}

// zeroTime is the lifetime of ExpiresAt with the zero time. No other option has it, and it is out
// of range.
const zeroTime = kv.Lifetime(math.MaxUint64)

// CopyExpiry gives a written value the expiry of one that was read. expires is the Expires of a
// [Result], a [KeyValue] or an [Event], which is zero if that value never expires.
func CopyExpiry(expires time.Time) CompareOption {
	if expires.IsZero() {
		return func(o *kv.Op) { o.Lifetime = 0 }
	}
	return ExpiresAt(expires)
}

// KeepTTL makes a written value expire when the value that it replaces would have. If the key is
// missing or has no expiry, the new value never expires.
func KeepTTL() CompareOption { return func(o *kv.Op) { o.Lifetime = kv.Keep } }

// PutWith is like [Client.Put], with options: a [TTL], a condition such as [IfAbsent], or both. If
// the condition fails, the error is a [*ConflictError].
func (c *Client) PutWith(
	ctx context.Context, key, value []byte, opts ...CompareOption,
) (_ Version, err error) {
	defer c.observe(&ctx, "Put", key).end(&err)
	op := PutOp(key, value, opts...)
	request, err := op.request()
	if err != nil {
		return 0, err
	}
	r, cause := c.do(ctx, &request, nil)
	if r.Code != kv.CodeOK {
		return 0, failure("put", key, &r, cause)
	}
	return Version(r.Timestamp), nil
}

// PutWith is like [Tx.Put], and accepts [TTL], [ExpiresAt] or [KeepTTL]. A TTL starts at the
// commit, so keys with the same TTL expire together. A key that this transaction has attached to a
// session cannot have one.
func (tx *Tx) PutWith(key, value []byte, opts ...CompareOption) {
	lifetime, err := tx.lifetimeOf("put", key, opts)
	if err != nil {
		tx.set(kv.Op{}, err)
		return
	}
	tx.put(key, value, lifetime)
}

// lifetimeOf applies the options of a buffered write.
func (tx *Tx) lifetimeOf(verb string, key []byte, opts []CompareOption) (kv.Lifetime, error) {
	lifetime, err := lifetimeOf(verb, key, opts)
	tx.mu.Lock()
	defer tx.mu.Unlock()
	if lifetime != 0 && lifetime != kv.Keep && tx.holders[string(key)] != nil {
		err = invalidOption(verb, key, "a key cannot have both a TTL and a session: use PutWith or PutDuring, not both")
	}
	return lifetime, err
}

// SetTTL changes when an existing key expires, and returns its new version. With [TTL] or
// [ExpiresAt] the key gets that expiry, and without an option it never expires. If the key does not
// exist, the error is [ErrNotFound].
//
// SetTTL writes the current value again in a transaction, so watchers see a put, and a key that was
// attached to a session is detached.
func (c *Client) SetTTL(
	ctx context.Context, key []byte, opts ...CompareOption,
) (_ Version, err error) {
	defer c.observe(&ctx, "SetTTL", key).end(&err)
	var last *Tx
	err = c.Txn(ctx, func(tx *Tx) error {
		last = tx
		return tx.SetTTL(key, opts...)
	})
	if err != nil {
		return 0, err
	}
	return last.Version(), nil
}

// SetTTL is like [Client.SetTTL]. It reads the key.
func (tx *Tx) SetTTL(key []byte, opts ...CompareOption) (err error) {
	reader := tx.reader()
	defer reader.observe("Tx.SetTTL", key, 0).end(&err)
	if _, err := lifetimeOf("set TTL", key, opts); err != nil {
		return err
	}
	r, err := reader.Get(key)
	if err == nil {
		tx.PutWith(key, r.Value, opts...)
	}
	return err
}

// lifetimeOf applies the options of a write that cannot have a condition.
func lifetimeOf(verb string, key []byte, opts []CompareOption) (kv.Lifetime, error) {
	if len(opts) == 0 {
		return 0, nil
	}
	op := newOp(kv.Op{}, opts).op
	var err error
	if op.Expect != kv.ExpectNothing || op.Delete {
		err = invalidOption(verb, key, "this write accepts only the options TTL, ExpiresAt and KeepTTL: to check a condition, read the key in a transaction")
	}
	return op.Lifetime, cmp.Or(err, checkLifetime(verb, key, &op))
}

func checkLifetime(verb string, key []byte, op *kv.Op) error {
	if op.Lifetime == zeroTime {
		return invalidOption(verb, key, "ExpiresAt has the zero time: omit it for a value that never expires, or use CopyExpiry to pass on the expiry of a key")
	}
	if err := op.Lifetime.Check(op.Delete); err != nil {
		return invalidOption(verb, key, err.Error())
	}
	return nil
}

func invalidOption(verb string, key []byte, detail string) error {
	return &Error{Verb: verb, Key: bytes.Clone(key), Kind: ErrInvalid, Detail: detail}
}
