package client

import (
	"bytes"
	"context"
	"fmt"
	"strconv"
	"time"

	"github.com/flotilla-kv/flotilla/proto/kv"
)

// MaxKeyBytes is the maximum length of a key. The minimum is one byte.
const MaxKeyBytes = kv.MaxKeyBytes

// maxRequestBytes is the maximum size of a request, so that it fits into a frame.
const maxRequestBytes = kv.MaxFrameBytes - 64<<10

// Result is a key's value and version. Value belongs to the caller, and is non-nil even if it is
// empty.
type Result struct {
	Value   []byte
	Version Version
	Expires time.Time // when the key expires; zero if it does not (see [TTL])
}

// internalKey validates a user key and returns it as a newly allocated internal key.
func internalKey(verb string, key []byte) ([]byte, error) {
	if err := checkKey(verb, key); err != nil {
		return nil, err
	}
	return kv.UserKey(make([]byte, 0, len(key)+1), key), nil
}

func checkKey(verb string, key []byte) error {
	if len(key) == 0 {
		return &Error{Verb: verb, Key: key, Kind: ErrInvalid, Detail: "the key is empty"}
	}
	if len(key) > MaxKeyBytes {
		return &Error{
			Verb: verb, Key: key, Kind: ErrTooLarge,
			Detail: fmt.Sprintf("the key has %d bytes, the limit is %d", len(key), MaxKeyBytes),
		}
	}
	return nil
}

// fits returns an error if a request does not fit into a frame. Nodes enforce a lower, configurable
// limit on values.
func fits(verb string, key []byte, r *kv.Request) error {
	if n := r.Size(); n > maxRequestBytes {
		return &Error{
			Verb: verb, Key: key, Kind: ErrTooLarge,
			Detail: fmt.Sprintf("the request has %d bytes, the limit is %d", n, maxRequestBytes),
		}
	}
	return nil
}

// Get returns a key's value. If the key does not exist, the error is [ErrNotFound]. The read is
// linearizable unless an option selects an older snapshot.
func (c *Client) Get(ctx context.Context, key []byte, opts ...GetOption) (_ Result, err error) {
	defer c.observe(&ctx, "Get", key).end(&err)
	k, err := internalKey("get", key)
	if err != nil {
		return Result{}, err
	}
	if len(opts) > 0 {
		return c.getAt(ctx, key, k, opts)
	}
	r, cause := c.do(ctx, &kv.Request{Verb: kv.VerbGet, Key: k}, nil)
	return getResult(key, &r, cause)
}

// getResult converts a get response to a Result or an error.
func getResult(key []byte, r *kv.Response, cause error) (Result, error) {
	if r.Code != kv.CodeOK {
		return Result{}, failure("get", key, r, cause)
	}
	if !r.Found {
		return Result{}, failure("get", key, &kv.Response{Code: kv.CodeNotFound}, nil)
	}
	return resultOf(r), nil
}

// resultOf returns the value, which belongs to the caller, and its version.
func resultOf(r *kv.Response) Result {
	out := Result{Value: r.Value, Version: Version(r.Timestamp), Expires: kv.ExpiryTime(r.Expiry)}
	if r.Value == nil {
		out.Value = []byte{} // non-nil, to distinguish an empty value from a missing one
	}
	return out
}

// Put writes a value and returns its version. The value never expires, even if the previous one had
// a [TTL]; see [Client.PutWith].
func (c *Client) Put(ctx context.Context, key, value []byte) (_ Version, err error) {
	defer c.observe(&ctx, "Put", key).end(&err)
	request := &kv.Request{Verb: kv.VerbPut, Flags: kv.FlagBlind, Value: bytes.Clone(value)}
	return c.write(ctx, "put", key, request)
}

// Delete deletes a key and returns the version of the deletion. Deleting a key that does not exist
// is not an error.
func (c *Client) Delete(ctx context.Context, key []byte) (_ Version, err error) {
	defer c.observe(&ctx, "Delete", key).end(&err)
	return c.write(ctx, "delete", key, &kv.Request{Verb: kv.VerbDelete})
}

// CompareAndSwap writes value if the key's current value equals expected, and returns the new
// version. With [IfVersion], [IfAbsent] or [IfExists] it checks that condition instead and ignores
// expected. With [ThenDelete] it deletes the key instead of writing value. With [TTL] the
// new value expires.
//
// If the comparison fails, the error is a [*ConflictError] with the current value and version.
func (c *Client) CompareAndSwap(
	ctx context.Context, key, expected, value []byte, opts ...CompareOption,
) (_ Version, err error) {
	defer c.observe(&ctx, "CompareAndSwap", key).end(&err)
	write := newOp(kv.Op{Key: key, Expect: kv.ExpectValue, Expected: expected, Value: value}, opts)
	if err := write.check("cas"); err != nil {
		return 0, err
	}
	op := &write.op
	request := kv.Request{
		Verb: kv.VerbCompareAndSwap, Expect: op.Expect, ExpectedVersion: op.ExpectedVersion,
		Expected: bytes.Clone(op.Expected), Value: bytes.Clone(op.Value), Lifetime: op.Lifetime,
	}
	if op.Delete {
		request.Flags |= kv.FlagDelete
	}
	return c.write(ctx, "cas", key, &request)
}

// Add atomically adds delta to a counter and returns the sum. A counter is a key whose value is a
// decimal integer; a missing key counts as 0. If the value is not an integer or the sum overflows
// int64, the error is [ErrConflict]. The counter keeps its expiry; see [Client.AddWith].
func (c *Client) Add(ctx context.Context, key []byte, delta int64) (int64, error) {
	return c.AddWith(ctx, key, delta)
}

// AddWith is like [Client.Add], and accepts [TTL] or [ExpiresAt]. They apply only if the counter is
// missing or has no expiry, so the first addition starts the window of a rate limit:
//
//	n, err := c.AddWith(ctx, key, 1, client.TTL(time.Minute))
func (c *Client) AddWith(
	ctx context.Context, key []byte, delta int64, opts ...CompareOption,
) (_ int64, err error) {
	defer c.observe(&ctx, "Add", key).end(&err)
	const verb = "add"
	lifetime, err := lifetimeOf(verb, key, opts)
	if err != nil {
		return 0, err
	}
	k, err := internalKey(verb, key)
	if err != nil {
		return 0, err
	}
	request := &kv.Request{
		Verb: kv.VerbAdd, Key: k, Value: strconv.AppendInt(nil, delta, 10), Lifetime: lifetime,
	}
	spareLock(request)
	r, cause := c.do(ctx, request, nil)
	if r.Code != kv.CodeOK {
		return 0, failure(verb, key, &r, cause)
	}
	sum, err := strconv.ParseInt(string(r.Value), 10, 64)
	if err != nil {
		return 0, &Error{Verb: verb, Key: key, Kind: ErrInternal, Detail: "the node returned a sum that is not a number"}
	}
	return sum, nil
}

// write runs a single-key write. It takes ownership of the request's slices.
func (c *Client) write(
	ctx context.Context, verb string, key []byte, request *kv.Request,
) (Version, error) {
	k, err := internalKey(verb, key)
	if err != nil {
		return 0, err
	}
	request.Key = k
	spareLock(request)
	if err := fits(verb, key, request); err != nil {
		return 0, err
	}
	r, cause := c.do(ctx, request, nil)
	if r.Code != kv.CodeOK {
		return 0, failure(verb, key, &r, cause)
	}
	return Version(r.Timestamp), nil
}

// internalSpan converts the bounds of a span to internal keys.
func internalSpan(verb string, start, end []byte) (lo, hi []byte, err error) {
	for _, key := range [][]byte{start, end} {
		if len(key) > MaxKeyBytes+1 { // allow the successor of the longest key
			_, err := internalKey(verb, key)
			return nil, nil, err
		}
	}
	lo = kv.UserKey(make([]byte, 0, len(start)+1), start)
	if len(end) == 0 || isToEnd(end) {
		return lo, []byte{kv.EndPrefix}, nil
	}
	return lo, kv.UserKey(make([]byte, 0, len(end)+1), end), nil
}
