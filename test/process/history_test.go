package process

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/client"
	checker "github.com/flotilla-kv/flotilla/test/history"
)

// registerTTL is about the time between two operations on a key.
const registerTTL = 20 * time.Millisecond

// registers is a small set of keys, spread over the keyspace, whose operation histories are
// recorded.
type registers struct {
	begin time.Time
	slots int
	value atomic.Int64 // values are unique
	mu    sync.Mutex
	keys  []*register
	done  []*register

	acked, refused, unknown, cutReads atomic.Int64
}

// register is the history of one key.
type register struct {
	key string
	checker.Register
}

func newRegisters(slots int) *registers {
	r := &registers{begin: time.Now(), slots: slots}
	for i := range slots {
		r.keys = append(r.keys, &register{key: r.key(i, 0)})
	}
	return r
}

// key returns the nth key of a slot. A slot holds one active key at a time, and each slot is in a
// different part of the keyspace.
func (r *registers) key(slot, nth int) string {
	return fmt.Sprintf("user%04x/%d", slot*0x10000/r.slots, nth)
}

// current returns a slot's active key, first replacing it if its history has reached a limit.
func (r *registers) current(slot int) *register {
	r.mu.Lock()
	defer r.mu.Unlock()
	k := r.keys[slot]
	if k.Full() {
		r.done = append(r.done, k)
		r.keys[slot] = &register{key: r.key(slot, len(r.done))}
	}
	return r.keys[slot]
}

func (r *registers) now() time.Duration { return time.Since(r.begin) }

// add records an operation that has just ended.
func (r *registers) add(k *register, a checker.Access) {
	a.Return = r.now()
	r.mu.Lock()
	defer r.mu.Unlock()
	k.Add(a)
}

// run issues operations until ctx is done. cut reports whether this client's node is currently
// isolated.
func (r *registers) run(
	ctx context.Context, cl *client.Client, id int, seed uint64, timeout time.Duration,
	cut func() bool,
) {
	random := rand.New(rand.NewPCG(seed, uint64(id)))
	seen := make([]string, r.slots) // expected values for cas
	for ctx.Err() == nil {
		slot := random.IntN(r.slots)
		k := r.current(slot)
		a := checker.Access{Client: id, Verb: checker.Get}
		switch x := random.IntN(100); {
		case x < 35:
			a.Verb, a.New, a.Expires = checker.Put, fmt.Sprint(r.value.Add(1)), x < 10
		case x < 50 && seen[slot] != "":
			a.Verb, a.Old, a.New = checker.Swap, seen[slot], fmt.Sprint(r.value.Add(1))
		}
		call, done := context.WithTimeout(context.WithoutCancel(ctx), timeout)
		a.Call = r.now()
		wasCut := cut()
		err := act(call, cl, []byte(k.key), &a)
		done()
		switch {
		case err == nil:
			r.acked.Add(1)
			r.add(k, a)
			if seen[slot] = a.Value; a.Verb == checker.Put || a.Swapped {
				seen[slot] = a.New
			}
			if a.Verb == checker.Get && wasCut && cut() {
				r.cutReads.Add(1)
			}
		case a.Verb == checker.Get || !errors.Is(err, client.ErrUnknownOutcome) &&
			errors.Is(err, client.ErrUnavailable):
			r.refused.Add(1) // the client guarantees that the write was not and will not be applied
		default:
			r.unknown.Add(1)
			a.Unknown = true
			r.add(k, a)
		}
		select {
		case <-time.After(time.Duration(5+random.IntN(20)) * time.Millisecond):
		case <-ctx.Done():
		}
	}
}

// act performs one operation, and fills in its result.
func act(ctx context.Context, cl *client.Client, key []byte, a *checker.Access) error {
	var options []client.CompareOption
	if a.Expires {
		options = append(options, client.TTL(registerTTL))
	}
	switch a.Verb {
	case checker.Get:
		got, err := cl.Get(ctx, key)
		if a.Value = string(got.Value); errors.Is(err, client.ErrNotFound) {
			return nil
		}
		return err
	case checker.Put:
		_, err := cl.PutWith(ctx, key, []byte(a.New), options...)
		return err
	}
	_, err := cl.CompareAndSwap(ctx, key, nil, []byte(a.New), client.IfValue([]byte(a.Old)))
	var conflict *client.ConflictError
	if errors.As(err, &conflict) && !errors.Is(err, client.ErrUnknownOutcome) {
		a.Value = string(conflict.Value)
		return nil
	}
	a.Swapped = err == nil
	return err
}

// check fails the test unless every history is linearizable.
func (r *registers) check(t *testing.T) {
	t.Helper()
	all := append(slices.Clone(r.done), r.keys...)
	t.Logf("histories: %d keys, %d operations acknowledged, %d refused, %d unknown",
		len(all), r.acked.Load(), r.refused.Load(), r.unknown.Load())
	for _, k := range all {
		if err := k.Check(); err != nil {
			t.Errorf("register %q: %v", k.key, err)
			return
		}
	}
}
