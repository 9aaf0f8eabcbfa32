// Package conformance tests client-visible behaviour. Both the real cluster and the in-memory one
// (client/clienttest) run these tests, so that results obtained with one hold for the other.
//
// Each test uses its own keys, so they can run one after another on the same cluster.
package conformance

import (
	"errors"
	"fmt"
	"testing"

	"github.com/flotilla-kv/flotilla/client"
)

// state is a key's state before a comparison.
type state struct {
	name    string
	found   bool
	value   string
	version client.Version // 0 if deleted or never written
}

// compare is a condition, with its expected result for each state.
type compare struct {
	name  string
	with  func(state) client.CompareOption
	holds func(state) bool
}

func compares() []compare {
	return []compare{
		{"absent", func(state) client.CompareOption { return client.IfAbsent() },
			func(s state) bool { return !s.found }},
		{"exists", func(state) client.CompareOption { return client.IfExists() },
			func(s state) bool { return s.found }},
		{"its version", func(s state) client.CompareOption { return client.IfVersion(s.version) },
			func(s state) bool { return s.found }},
		{"an older version", func(s state) client.CompareOption {
			return client.IfVersion(max(s.version, 1) - 1)
		}, func(state) bool { return false }},
		{"its value", func(s state) client.CompareOption { return client.IfValue([]byte(s.value)) },
			func(s state) bool { return s.found }},
		{"another value", func(state) client.CompareOption { return client.IfValue([]byte("?")) },
			func(state) bool { return false }},
	}
}

// Conflicts checks every conditional write against every key state, and at every position in an
// atomic batch. A conflict must report the key whose comparison failed and its current state, so
// that a retry based on the error writes to the right key. The checks are repeated after a split.
func Conflicts(t *testing.T, c *client.Client) {
	t.Helper()
	suite := conflicts{T: t, c: c}
	for i, prefix := range []string{"conflict/a/", "conflict/b/"} {
		if i > 0 {
			split(t.Context(), t, c, prefix)
		}
		suite.prefix = prefix
		suite.oneKey()
		suite.atomic()
		suite.repair()
	}
}

type conflicts struct {
	*testing.T
	c      *client.Client
	prefix string
	made   int
}

// states creates one new key for each state, in key order.
func (s *conflicts) states() (keys [][]byte, all []state) {
	s.Helper()
	all = []state{
		{name: "never written"}, {name: "deleted"},
		{name: "written", found: true, value: "v"}, {name: "empty", found: true},
	}
	for i := range all {
		s.made++
		k := fmt.Appendf(nil, "%s%06d", s.prefix, s.made)
		keys = append(keys, k)
		if all[i].name == "never written" {
			continue
		}
		version, err := s.c.Put(s.Context(), k, []byte(all[i].value))
		if err == nil && !all[i].found {
			_, err = s.c.Delete(s.Context(), k)
		} else if err == nil {
			all[i].version = version
		}
		if err != nil {
			s.Fatal(err)
		}
	}
	return keys, all
}

// want checks the result of a write in which only the comparison on key can fail.
func (s *conflicts) want(
	what string, key []byte, at state, holds bool, v client.Version, err error,
) {
	s.Helper()
	if holds {
		if err != nil || v <= at.version {
			s.Errorf("%s: got version %d, want one above %d (error: %v)", what, v, at.version, err)
		}
		return
	}
	conflict, ok := errors.AsType[*client.ConflictError](err)
	if !ok || !errors.Is(err, client.ErrConflict) {
		s.Errorf("%s: want a conflict, got %v", what, err)
		return
	}
	if string(conflict.Key) != string(key) || conflict.Found != at.found ||
		conflict.Version != at.version || string(conflict.Value) != at.value ||
		at.found != (conflict.Value != nil) {
		s.Errorf("%s: %q is %+v, but the error reports %+v", what, key, at, conflict)
	}
}

// oneKey tests the single-key conditional writes.
func (s *conflicts) oneKey() {
	s.Helper()
	ctx := s.Context()
	verbs := map[string]func([]byte, client.CompareOption) (client.Version, error){
		"cas": func(k []byte, o client.CompareOption) (client.Version, error) {
			return s.c.CompareAndSwap(ctx, k, nil, []byte("new"), o)
		},
		"cas that deletes": func(k []byte, o client.CompareOption) (client.Version, error) {
			return s.c.CompareAndSwap(ctx, k, nil, nil, o, client.ThenDelete())
		},
		"batched put": func(k []byte, o client.CompareOption) (client.Version, error) {
			r := s.c.Batch(ctx, []client.Op{client.GetOp([]byte("none")), client.PutOp(k, nil, o)})
			return r[1].Version, r[1].Err
		},
		"batched delete": func(k []byte, o client.CompareOption) (client.Version, error) {
			r := s.c.Batch(ctx, []client.Op{client.DeleteOp(k, o), client.GetOp([]byte("none"))})
			return r[0].Version, r[0].Err
		},
	}
	for name, write := range verbs {
		for _, compare := range compares() {
			keys, states := s.states()
			for i, at := range states {
				v, err := write(keys[i], compare.with(at))
				what := fmt.Sprintf("%s if %s, %s", name, compare.name, at.name)
				s.want(what, keys[i], at, compare.holds(at), v, err)
			}
		}
	}
}

// atomic runs batches in which at most one comparison fails, and then one in which several do. The
// error must report the first failed comparison.
func (s *conflicts) atomic() {
	s.Helper()
	for _, compare := range compares() {
		_, states := s.states()
		for i := range states {
			keys, states := s.states()
			at := states[i]
			batch := make([]client.Op, len(keys))
			for j, k := range keys {
				held := client.IfAbsent()
				if states[j].found {
					held = client.IfVersion(states[j].version)
				}
				batch[j] = client.PutOp(k, []byte("new"), held)
			}
			batch[i] = client.PutOp(keys[i], []byte("new"), compare.with(at))
			v, err := s.c.Atomic(s.Context(), batch)
			what := fmt.Sprintf("atomic batch if %s, %s", compare.name, at.name)
			s.want(what, keys[i], at, compare.holds(at), v, err)
		}
	}
	keys, states := s.states()
	_, err := s.c.Atomic(s.Context(), []client.Op{
		client.PutOp(keys[0], nil), client.DeleteOp(keys[1], client.IfAbsent()),
		client.PutOp(keys[3], nil, client.IfVersion(1)),
		client.PutOp(keys[2], nil, client.IfAbsent()),
	})
	s.want("several conflicts", keys[3], states[3], false, 0, err)
}

// repair retries a batch, as an application would, each time using the version reported in the last
// conflict error. Each reported version must belong to the key that the error names.
func (s *conflicts) repair() {
	s.Helper()
	keys, states := s.states()
	seen := make(map[string]client.Version)
	for range len(keys) + 1 {
		var batch []client.Op
		for _, k := range keys {
			compare := client.IfAbsent()
			if v := seen[string(k)]; v != 0 {
				compare = client.IfVersion(v)
			}
			batch = append(batch, client.PutOp(k, []byte("repaired"), compare))
		}
		_, err := s.c.Atomic(s.Context(), batch)
		if err == nil {
			break
		}
		conflict, ok := errors.AsType[*client.ConflictError](err)
		if !ok {
			s.Fatal(err)
		}
		seen[string(conflict.Key)] = conflict.Version
	}
	for i, k := range keys {
		got, err := s.c.Get(s.Context(), k)
		if err != nil || string(got.Value) != "repaired" || seen[string(k)] != states[i].version {
			s.Errorf("%s: got %q (error: %v) after retrying with reported version %d", states[i].name, got.Value, err,
				seen[string(k)])
		}
	}
}
