package client

import (
	"bytes"
	"context"

	"github.com/flotilla-kv/flotilla/proto/kv"
)

// Comparison is a condition on a key's current state, for [Client.If].
type Comparison struct {
	key  []byte
	with kv.Op
}

// Compare returns a condition on key. with is [IfAbsent], [IfExists], [IfValue] or [IfVersion].
func Compare(key []byte, with CompareOption) Comparison {
	c := Comparison{key: bytes.Clone(key)}
	with(&c.with)
	return c
}

// Choice is a conditional transaction under construction; see [Client.If].
type Choice struct {
	c       *Client
	when    []Comparison
	yes, no []Op
}

// If begins a transaction that evaluates comparisons and then runs one of two lists of operations,
// all atomically:
//
//	chosen, err := c.If(client.Compare(lock, client.IfAbsent())).
//		Then(client.PutOp(lock, me)).
//		Else(client.GetOp(lock)).
//		Run(ctx)
//
// The keys may be in any ranges. With no comparisons, the Then branch runs.
func (c *Client) If(all ...Comparison) *Choice { return &Choice{c: c, when: all} }

// Then adds operations to run if all comparisons succeed.
func (b *Choice) Then(ops ...Op) *Choice { b.yes = append(b.yes, ops...); return b }

// Else adds operations to run if any comparison fails.
func (b *Choice) Else(ops ...Op) *Choice { b.no = append(b.no, ops...); return b }

// Chosen is the result of [Choice.Run].
type Chosen struct {
	Held bool // true if all comparisons succeeded and Then ran, false if Else ran
	// Results has one entry for each operation that ran, in order. A get of a missing key has Err
	// set to an ErrNotFound.
	Results []OpResult
	Version Version // the version of all writes
}

// Run executes the transaction. It returns the same errors as [Client.Txn].
func (b *Choice) Run(ctx context.Context) (_ Chosen, err error) {
	defer b.c.observeBatch(&ctx, "If", len(b.when)+len(b.yes)+len(b.no)).end(&err)
	for _, ops := range [][]Op{b.yes, b.no} {
		for i := range ops {
			if o := &ops[i]; !o.reads() && o.op.Expect != kv.ExpectNothing {
				return Chosen{}, &Error{
					Verb: txnVerb, Key: o.op.Key, Kind: ErrInvalid,
					Detail: "a write in Then or Else cannot have its own condition: move the condition to If",
				}
			} else if err := checkLifetime(txnVerb, o.op.Key, &o.op); err != nil {
				return Chosen{}, err
			}
		}
	}
	for i := range b.when {
		if b.when[i].with.Expect == kv.ExpectNothing {
			return Chosen{}, &Error{
				Verb: txnVerb, Key: b.when[i].key, Kind: ErrInvalid,
				Detail: "the comparison has no condition: pass IfAbsent, IfExists, IfValue or IfVersion",
			}
		}
	}
	var out Chosen
	var last *Tx
	err = b.c.Txn(ctx, func(tx *Tx) (err error) {
		last = tx
		out, err = b.run(tx)
		return err
	})
	if err != nil {
		return Chosen{}, err
	}
	out.Version = last.Version()
	for i := range out.Results {
		if r := &out.Results[i]; r.Version == 0 && r.Err == nil {
			// Writes, and reads of keys written by this transaction, get the commit version.
			r.Version = out.Version
		}
	}
	return out, nil
}

func (b *Choice) chosen(held bool) []Op {
	if held {
		return b.yes
	}
	return b.no
}

func (b *Choice) run(tx *Tx) (Chosen, error) {
	keys := make([][]byte, len(b.when))
	for i := range b.when {
		keys[i] = b.when[i].key
	}
	found, err := tx.GetAll(keys...)
	if err != nil {
		return Chosen{}, err
	}
	out := Chosen{Held: true}
	for i := range b.when {
		o := Op{op: b.when[i].with}
		out.Held = out.Held && o.holds(&kv.Response{
			Found: found[i].Version != 0, Value: found[i].Value, Timestamp: hlcOf(found[i].Version),
		})
	}
	ops := b.chosen(out.Held)
	out.Results = make([]OpResult, len(ops))
	for i := range ops {
		switch o := &ops[i]; {
		case o.reads():
			r, err := tx.Get(o.op.Key)
			if err != nil && !isNotFound(err) {
				return Chosen{}, err
			}
			out.Results[i] = OpResult{
				Value: r.Value, Version: r.Version, Expires: r.Expires, Err: err,
			}
		case o.op.Delete:
			tx.Delete(o.op.Key)
		default:
			tx.put(o.op.Key, o.op.Value, o.op.Lifetime)
		}
	}
	return out, nil
}

// holds reports whether the write's condition is true for the value in r.
func (o *Op) holds(r *kv.Response) bool {
	switch o.op.Expect {
	case kv.ExpectAbsent:
		return !r.Found
	case kv.ExpectExists:
		return r.Found
	case kv.ExpectValue:
		return r.Found && bytes.Equal(r.Value, o.op.Expected)
	case kv.ExpectVersion:
		return r.Found && r.Timestamp == o.op.ExpectedVersion
	default:
		return true
	}
}
