package sim

import (
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/flotilla-kv/flotilla/test/history"
)

// registers holds the history of each key that the workers use as a register.
type registers map[string]*history.Register

// full reports whether the workload must stop using a key.
func (r registers) full(key string) bool { return r[key] != nil && r[key].Full() }

// check returns an error for the first key whose history is not linearizable.
func (r registers) check() error {
	for _, key := range slices.Sorted(maps.Keys(r)) {
		if err := r[key].Check(); err != nil {
			return fmt.Errorf("register %q: %w", key, err)
		}
	}
	return nil
}

// accessed records an access to a register that has just returned.
func (s *Sim) accessed(key string, a history.Access, began time.Duration) {
	if s.registers[key] == nil {
		s.registers[key] = &history.Register{}
	}
	a.Call, a.Return = began, s.loop.now
	s.registers[key].Add(a)
}

// readAccess returns a read that has found a value, which is empty if the key was absent.
func readAccess(client int, value []byte) history.Access {
	return history.Access{Client: client, Verb: history.Get, Value: string(value)}
}
