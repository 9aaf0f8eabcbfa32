package history

import (
	"cmp"
	"fmt"
	"math"
	"slices"
	"strings"
	"time"

	"github.com/anishathalye/porcupine"
)

// These limits keep the search for a linearization short.
const (
	maxRegisterOps     = 250
	maxRegisterUnknown = 6
	registerTimeout    = time.Minute
)

// Verb is the kind of an Access.
type Verb string

// A deletion is a Put of "".
const (
	Get  Verb = "get"
	Put  Verb = "put"
	Swap Verb = "swap"
)

// Access is an operation on one key. The value "" means that the key is absent.
type Access struct {
	Client       int
	Verb         Verb
	Old, New     string // what a swap expects, and what a put or a swap writes
	Expires      bool   // New has a TTL
	Call, Return time.Duration

	Value   string // the result of a get, or of a failed swap
	Swapped bool
	Unknown bool // it may take effect at any later time, or never
}

// Register is the history of one key, which is absent at first. The zero value is ready.
type Register struct {
	accesses []Access
	unknown  int
}

// Add records an access that has returned.
func (r *Register) Add(a Access) {
	if a.Unknown && a.Verb == Get {
		return
	}
	if a.Unknown {
		r.unknown++
	}
	r.accesses = append(r.accesses, a)
}

// Len returns the number of accesses.
func (r *Register) Len() int { return len(r.accesses) }

// Full reports whether the workload should move on to another key.
func (r *Register) Full() bool {
	return r.Len() >= maxRegisterOps || r.unknown >= maxRegisterUnknown
}

// Check returns an error unless it finds a linearization.
func (r *Register) Check() error {
	ops := make([]porcupine.Operation, len(r.accesses))
	for i, a := range r.accesses {
		ops[i] = porcupine.Operation{Input: a, Call: int64(a.Call), Return: int64(a.Return)}
		if a.Unknown {
			ops[i].Return = math.MaxInt64
		}
	}
	model := porcupine.NondeterministicModel{
		Init: func() []any { return []any{registerState{}} }, Step: stepRegister,
	}
	switch porcupine.CheckOperationsTimeout(model.ToModel(), ops, registerTimeout) {
	case porcupine.Ok:
		return nil
	case porcupine.Illegal:
		return fmt.Errorf("the history is not linearizable:\n%s", r.describe())
	default:
		return fmt.Errorf("the check timed out (%d operations, %d unknown)", r.Len(), r.unknown)
	}
}

type registerState struct {
	value   string
	expires bool
}

// stepRegister returns the states that a register may have after an access. The value may expire
// just before any access.
func stepRegister(state, input, _ any) (after []any) {
	a, before := input.(Access), []registerState{state.(registerState)}
	if before[0].expires {
		before = append(before, registerState{})
	}
	for _, s := range before {
		switch matches := a.Verb == Swap && s.value == a.Old; {
		case a.Verb == Put, matches && (a.Swapped || a.Unknown):
			after = append(after, registerState{a.New, a.Expires})
		case !matches && (a.Unknown || !a.Swapped && s.value == a.Value):
			after = append(after, s)
		}
	}
	return after
}

func (r *Register) describe() string {
	var b strings.Builder
	byCall := func(a, b Access) int { return cmp.Compare(a.Call, b.Call) }
	for _, a := range slices.SortedStableFunc(slices.Values(r.accesses), byCall) {
		fmt.Fprintf(&b, "  %+v\n", a)
	}
	return b.String()
}
