package client

import (
	"bytes"
	"context"
	"fmt"
	"time"

	"github.com/flotilla-kv/flotilla/client/plumbing"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// Op is one operation of a [Client.Batch], [Client.Atomic] or [Client.If]. Create it with [GetOp],
// [PutOp] or [DeleteOp].
type Op struct {
	read kv.Verb // the read verb; 0 for a write
	op   kv.Op

	replacesLock bool // see DeleteLockOp
	conditions   int  // the options that have set a condition; op holds only the last
}

// GetOp returns an operation that reads a key. It is valid in a Batch and in either branch of an
// If, but not in Atomic.
func GetOp(key []byte) Op { return Op{read: kv.VerbGet, op: kv.Op{Key: key}} }

// PutOp returns an operation that writes a value. Options make the write conditional, or give the
// value a [TTL].
func PutOp(key, value []byte, opts ...CompareOption) Op {
	return newOp(kv.Op{Key: key, Value: value}, opts)
}

// DeleteOp returns an operation that deletes a key. An option makes the deletion conditional.
func DeleteOp(key []byte, opts ...CompareOption) Op {
	return newOp(kv.Op{Key: key, Delete: true}, opts)
}

func newOp(op kv.Op, opts []CompareOption) Op {
	conditions := 0
	for _, o := range opts {
		before := op.Expect
		op.Expect = kv.ExpectNothing
		if o(&op); op.Expect == kv.ExpectNothing {
			op.Expect = before
		} else {
			conditions++
		}
	}
	return Op{op: op, conditions: conditions}
}

// check returns an error unless the operation can honor all of its options.
func (o *Op) check(verb string) error {
	if o.conditions > 1 {
		return invalidOption(verb, o.op.Key, "a write has at most one condition: to check several, use Client.If")
	}
	return checkLifetime(verb, o.op.Key, &o.op)
}

// versionOp reads a key's version without its value.
func versionOp(key []byte) Op { return Op{read: kv.VerbScan, op: kv.Op{Key: key}} }

func (o *Op) reads() bool { return o.read != 0 }

// name returns the operation's name for error messages.
func (o *Op) name() string {
	switch {
	case o.reads():
		return o.read.String()
	case o.op.Expect != kv.ExpectNothing:
		return "cas"
	case o.op.Delete:
		return "delete"
	default:
		return "put"
	}
}

// request converts an operation to a single request.
func (o *Op) request() (kv.Request, error) {
	k, err := internalKey(o.name(), o.op.Key)
	if err == nil {
		err = o.check(o.name())
	}
	if err != nil {
		return kv.Request{}, err
	}
	r := kv.Request{Verb: o.read, Key: k, Lifetime: o.op.Lifetime}
	switch {
	case o.read == kv.VerbScan:
		r.End, r.Flags, r.Limit = append(bytes.Clone(k), 0), kv.FlagKeysOnly, 1
		return r, nil
	case o.reads():
		return r, nil
	case o.op.Expect != kv.ExpectNothing:
		r.Verb, r.Expect = kv.VerbCompareAndSwap, o.op.Expect
		r.Expected, r.ExpectedVersion = bytes.Clone(o.op.Expected), o.op.ExpectedVersion
		if o.op.Delete {
			r.Flags |= kv.FlagDelete
		}
	case o.op.Delete:
		r.Verb = kv.VerbDelete
	default:
		r.Verb, r.Flags = kv.VerbPut, kv.FlagBlind
	}
	if !o.replacesLock {
		spareLock(&r)
	}
	if !o.op.Delete {
		r.Value = bytes.Clone(o.op.Value)
	}
	return r, fits(o.name(), o.op.Key, &r)
}

// OpResult is the result of one operation of a batch.
type OpResult struct {
	Value   []byte // set for gets only
	Version Version
	Expires time.Time // set for gets of keys that expire
	Err     error     // the error that the corresponding Client method would return
}

// Batch runs independent operations concurrently, so that they share round trips. The batch is not
// atomic. Operations on the same key run one after another, in the given order, and all others in
// no particular order. Result i belongs to ops[i].
func (c *Client) Batch(ctx context.Context, ops []Op) (results []OpResult) {
	defer c.observeBatch(&ctx, "Batch", len(ops)).endBatch(&results)
	return orderedBatch(ctx, liveEnv{c}, ops)
}

// batch runs operations concurrently. Reads use the timestamp at, or return current data if it is
// 0.
func batch(ctx context.Context, env plumbing.Env, ops []Op, at hlc.Timestamp) []OpResult {
	results := make([]OpResult, len(ops))
	requests := make([]kv.Request, 0, len(ops))
	for i := range ops {
		request, err := ops[i].request()
		if err != nil {
			results[i].Err = err
			continue
		}
		if ops[i].reads() {
			request.Timestamp = at
		}
		requests = append(requests, request)
	}
	if len(requests) == 0 {
		return results
	}
	responses, cause := env.DoAll(ctx, requests)
	for i := range ops {
		if results[i].Err == nil {
			results[i], responses = ops[i].result(&responses[0], cause), responses[1:]
		}
	}
	return results
}

// result converts a response to the result of the operation.
func (o *Op) result(r *kv.Response, cause error) OpResult {
	if o.read == kv.VerbScan && len(r.Rows) > 0 {
		r.Found, r.Timestamp = true, r.Rows[0].Version
	}
	if o.reads() && r.Code == kv.CodeOK && !r.Found {
		r.Code = kv.CodeNotFound
	}
	if r.Code != kv.CodeOK {
		if r.Code != kv.CodeUnavailable && r.Code != kv.CodeUnknownOutcome {
			cause = nil
		}
		return OpResult{Err: failure(o.name(), o.op.Key, r, cause)}
	}
	if o.reads() {
		found := resultOf(r)
		return OpResult{Value: found.Value, Version: found.Version, Expires: found.Expires}
	}
	return OpResult{Version: Version(r.Timestamp)}
}

// Atomic applies all writes or none, and returns their common version.
//
// The keys must be distinct, or the error is [ErrInvalid]. They must also be in one range, or the
// error is [ErrCrossRange]. Keys with a long common prefix usually are, but a range can split
// anywhere; [Client.If] and [Client.Txn] work across ranges.
//
// If a comparison fails, nothing is written. The error is then a [*ConflictError] with the first
// key whose comparison failed and that key's current value.
func (c *Client) Atomic(ctx context.Context, writes []Op) (_ Version, err error) {
	defer c.observeBatch(&ctx, "Atomic", len(writes)).end(&err)
	const verb = "atomic batch"
	if len(writes) == 0 {
		return 0, &Error{Verb: verb, Kind: ErrInvalid, Detail: "the batch is empty"}
	}
	if len(writes) > kv.MaxAtomicOps {
		return 0, &Error{Verb: verb, Kind: ErrTooLarge, Detail: fmt.Sprintf(
			"the batch has %d operations, the limit is %d", len(writes), kv.MaxAtomicOps)}
	}
	request := kv.Request{Verb: kv.VerbAtomic, Ops: make([]kv.Op, 0, len(writes))}
	for i := range writes {
		w := &writes[i]
		if w.reads() {
			return 0, &Error{
				Verb: verb, Key: w.op.Key, Kind: ErrInvalid, Detail: "an atomic batch can only contain writes",
			}
		}
		k, err := internalKey(verb, w.op.Key)
		if err == nil {
			err = w.check(verb)
		}
		if err != nil {
			return 0, err
		}
		op := w.op
		op.Key, op.Value, op.Expected = k, bytes.Clone(op.Value), bytes.Clone(op.Expected)
		op.SparesLock = kv.IsLockKey(k)
		request.Ops = append(request.Ops, op)
	}
	if err := fits(verb, writes[0].op.Key, &request); err != nil {
		return 0, err
	}
	r, cause := c.do(ctx, &request, nil)
	if r.Code != kv.CodeOK {
		return 0, atomicFailure(verb, writes, &r, cause)
	}
	return Version(r.Timestamp), nil
}

// atomicFailure converts the response to an atomic batch into an error.
func atomicFailure(verb string, writes []Op, r *kv.Response, cause error) error {
	if n := r.Operation; n > 0 && n <= uint32(len(writes)) {
		return failure(verb, writes[n-1].op.Key, r, cause)
	}
	switch r.Code {
	case kv.CodeConflict:
		if len(writes) > 1 { // a version with the wrong key could make the caller overwrite data
			return &ConflictError{Verb: verb, Detail: "a comparison failed"}
		}
	case kv.CodeCrossRange, kv.CodeInvalid, kv.CodeTooLarge:
		return failure(verb, nil, r, cause)
	}
	return failure(verb, writes[0].op.Key, r, cause) // all keys are in the first key's range
}
