package client

import (
	"bytes"
	"context"

	"github.com/flotilla-kv/flotilla/proto/kv"
)

// Comparison is a condition on the current value of a key, for Client.If.
type Comparison struct {
	key  []byte
	with kv.Op
}

// Compare is a condition on a key: IfAbsent, IfExists, IfValue or IfVersion.
func Compare(key []byte, with CompareOption) Comparison {
	c := Comparison{key: bytes.Clone(key)}
	with(&c.with)
	return c
}

// Choice is what Client.If returns: two lists of operations, one of which Run carries out.
type Choice struct {
	c       *Client
	when    []Comparison
	yes, no []Op
}

// If begins an operation that compares, and then does one thing or another, all at one moment:
//
//	chosen, err := c.If(client.Compare(lock, client.IfAbsent())).
//		Then(client.PutOp(lock, me)).
//		Else(client.GetOp(lock)).
//		Run(ctx)
//
// The keys may be anywhere. Without comparisons, Then is chosen.
func (c *Client) If(all ...Comparison) *Choice { return &Choice{c: c, when: all} }

// Then adds operations that are carried out if all comparisons hold.
func (b *Choice) Then(ops ...Op) *Choice { b.yes = append(b.yes, ops...); return b }

// Else adds operations that are carried out if a comparison fails.
func (b *Choice) Else(ops ...Op) *Choice { b.no = append(b.no, ops...); return b }

// Chosen is what a Choice has done.
type Chosen struct {
	Held bool // all comparisons held: Then was carried out, otherwise Else
	// Results are those of the operations that were carried out, in their order. That of a get of a
	// key that does not exist has an ErrNotFound.
	Results []OpResult
	Version Version // of everything that was written
}

// Run carries the choice out. The errors are those of Client.Txn.
func (b *Choice) Run(ctx context.Context) (Chosen, error) {
	for _, ops := range [][]Op{b.yes, b.no} {
		for i := range ops {
			if o := &ops[i]; !o.reads() && o.op.Expect != kv.ExpectNothing {
				return Chosen{}, &Error{
					Verb: txnVerb, Key: o.op.Key, Kind: ErrInvalid,
					Detail: "a write in Then or Else has a condition of its own: it belongs into If",
				}
			}
		}
	}
	for i := range b.when {
		if b.when[i].with.Expect == kv.ExpectNothing {
			return Chosen{}, &Error{
				Verb: txnVerb, Key: b.when[i].key, Kind: ErrInvalid,
				Detail: "the comparison compares nothing: give IfAbsent, IfExists, IfValue or IfVersion",
			}
		}
	}
	var out Chosen
	var last *Tx
	err := b.c.Txn(ctx, func(tx *Tx) (err error) {
		last = tx
		out, err = b.run(tx)
		return err
	})
	if err != nil {
		return Chosen{}, err
	}
	out.Version = last.Version()
	for i := range out.Results {
		if r := &out.Results[i]; r.Version == 0 && r.Err == nil { // a write, or a get of one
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
			out.Results[i] = OpResult{Value: r.Value, Version: r.Version, Err: err}
		case o.op.Delete:
			tx.Delete(o.op.Key)
		default:
			tx.Put(o.op.Key, o.op.Value)
		}
	}
	return out, nil
}
