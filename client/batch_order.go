package client

import (
	"context"
	"errors"

	"github.com/flotilla-kv/flotilla/client/plumbing"
)

// orderedBatch runs operations concurrently, except that those on one key take turns.
func orderedBatch(ctx context.Context, env plumbing.Env, ops []Op) []OpResult {
	rounds := roundsOf(ops)
	if len(rounds) <= 1 {
		return batch(ctx, env, ops, 0)
	}
	results := make([]OpResult, len(ops))
	// A write with an unknown outcome may still be applied, so a later one could overtake it.
	undecided := map[string]bool{}
	for _, round := range rounds {
		var next []Op
		var places []int
		for _, i := range round {
			if o := &ops[i]; undecided[string(o.op.Key)] {
				results[i].Err = &Error{
					Verb: o.name(), Key: o.op.Key, Kind: ErrUnavailable, Cause: ctx.Err(),
					Detail: "nothing was sent, because the outcome of the batch's previous write to this key is unknown",
				}
			} else {
				next, places = append(next, *o), append(places, i)
			}
		}
		for n, r := range batch(ctx, env, next, 0) {
			if results[places[n]] = r; errors.Is(r.Err, ErrUnknownOutcome) {
				undecided[string(next[n].op.Key)] = true
			}
		}
	}
	return results
}

// roundsOf divides the indexes of operations into rounds, so that each operation follows the
// earlier ones on its key, unless both only read. It returns nil if no operation writes.
func roundsOf(ops []Op) (rounds [][]int) {
	writes := false
	for i := range ops {
		writes = writes || !ops[i].reads()
	}
	if !writes {
		return nil
	}
	type turn struct {
		round int
		reads bool
	}
	last := make(map[string]turn, len(ops))
	for i := range ops {
		o := &ops[i]
		t, repeated := last[string(o.op.Key)]
		if repeated && (!t.reads || !o.reads()) {
			t.round++
		}
		last[string(o.op.Key)] = turn{t.round, o.reads()}
		if t.round == len(rounds) {
			rounds = append(rounds, nil)
		}
		rounds[t.round] = append(rounds[t.round], i)
	}
	return rounds
}
