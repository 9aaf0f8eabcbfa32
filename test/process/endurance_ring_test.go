package process

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/internal/ctxtime"
	"github.com/flotilla-kv/flotilla/loadtest"
)

// watchSilence is how long a watch of a busy prefix may deliver nothing.
const watchSilence = 15 * time.Second

var errSilentWatch = errors.New("the watch is silent")

// ring overwrites a fixed set of keys in turn, and reads each one just before. It thus verifies every
// acknowledged write minutes later, and that a watch has delivered it once, with bounded data.
type ring struct {
	prefix   string
	maxSize  int
	position atomic.Uint64 // of the watch
	// scattered, if set, replaces the keys under the prefix. Those have no watch.
	scattered [][]byte

	mu    sync.Mutex
	last  uint64 // the number of the newest write; they begin at 1
	slots []ringSlot
}

// ringSlot is the newest attempt to write a key.
type ringSlot struct {
	number, replaced uint64 // 0 stands for a missing key
	acked            bool
	events           int
}

func newRing(prefix string, keys, maxSize int) *ring {
	return &ring{prefix: prefix, maxSize: maxSize, slots: make([]ringSlot, keys)}
}

func newScatteredRing(keys [][]byte, maxSize int) *ring {
	r := newRing("", len(keys), maxSize)
	r.scattered = keys
	return r
}

func (r *ring) watched() bool           { return r.scattered == nil }
func (r *ring) index(number uint64) int { return int(number % uint64(len(r.slots))) }

func (r *ring) key(index int) string {
	if r.scattered != nil {
		return string(r.scattered[index])
	}
	return fmt.Sprintf("%s%06d", r.prefix, index)
}

// value returns the number of a write, and then incompressible bytes that depend on it.
func (r *ring) value(number uint64) []byte {
	if number == 0 {
		return nil
	}
	var seed [32]byte
	binary.BigEndian.PutUint64(seed[:], number)
	source := rand.NewChaCha8(seed)
	value := make([]byte, 8+rand.New(source).IntN(r.maxSize-8))
	_, _ = source.Read(value) // never fails
	binary.BigEndian.PutUint64(value, number)
	return value
}

func numberOf(value []byte) uint64 {
	if len(value) < 8 {
		return 0
	}
	return binary.BigEndian.Uint64(value)
}

func wrongData(format string, args ...any) error {
	return fmt.Errorf("%w: %s", loadtest.ErrWrongData, fmt.Sprintf(format, args...))
}

func (r *ring) slot(index int) ringSlot {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.slots[index]
}

// check reads a key, and returns the number of the write that it holds.
func (r *ring) check(ctx context.Context, p protocol, index int) (uint64, error) {
	value, err := p.get(ctx, r.key(index))
	if err != nil {
		return 0, err
	}
	s, found := r.slot(index), numberOf(value)
	applied := found == s.number && found != 0
	switch {
	case !bytes.Equal(value, r.value(found)):
		return 0, wrongData("%s has a damaged value of %d bytes", r.key(index), len(value))
	case found != s.number && (s.acked || found != s.replaced):
		return 0, wrongData("%s holds write %d after %+v", r.key(index), found, s)
	case r.watched() && applied && s.events != 1, !applied && s.events != 0:
		return 0, wrongData("%s holds write %d, but the watch disagrees: %+v", r.key(index), found, s)
	}
	return found, nil
}

func (r *ring) step(ctx context.Context, p protocol) error {
	for r.watched() && r.position.Load() == 0 {
		if err := ctxtime.Sleep(ctx, 10*time.Millisecond); err != nil {
			return fmt.Errorf("wait for the watch to start: %w", err)
		}
	}
	number := r.last + 1 // only this goroutine changes it
	index := r.index(number)
	found, err := r.check(ctx, p, index)
	if err != nil {
		return err
	}
	r.mu.Lock()
	r.last, r.slots[index] = number, ringSlot{number: number, replaced: found}
	r.mu.Unlock()
	err = p.put(ctx, r.key(index), r.value(number), 0)
	r.mu.Lock()
	defer r.mu.Unlock()
	r.slots[index].acked = err == nil
	return err
}

// follow counts the events of one watch, until that fails or falls silent.
func (r *ring) follow(ctx context.Context, p protocol) error {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	silence := time.AfterFunc(watchSilence, func() { cancel(errSilentWatch) })
	defer silence.Stop()
	err := p.watch(ctx, r.prefix, &r.position, func(value []byte) {
		silence.Reset(watchSilence)
		number := numberOf(value)
		intact := bytes.Equal(value, r.value(number))
		r.mu.Lock()
		defer r.mu.Unlock()
		s := &r.slots[r.index(number)]
		// The writer begins a write only after the previous one has ended.
		previous := r.slots[r.index(number-1)]
		if !intact || s.number != number || previous.acked && previous.events == 0 {
			cancel(wrongData("the watch of %s delivered write %d (intact: %v) after %+v", r.prefix, number, intact, previous))
		}
		s.events++
	})
	return errors.Join(context.Cause(ctx), err)
}

// caughtUp reports whether the watch has delivered the newest write.
func (r *ring) caughtUp() bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	s := r.slots[r.index(r.last)]
	return !s.acked || s.events > 0
}

// verify reads many keys at a time, because their leader may be distant.
func (r *ring) verify(ctx context.Context, p protocol) error {
	const readers = 32
	var errs [readers]error
	var running sync.WaitGroup
	for i := range readers {
		running.Go(func() {
			for index := i; index < len(r.slots) && errs[i] == nil; index += readers {
				_, errs[i] = r.check(ctx, p, index)
			}
		})
	}
	running.Wait()
	return errors.Join(errs[:]...)
}

// faultyStore is a protocol in memory. It delivers the events of each put when they are asked for.
type faultyStore struct {
	values map[string][]byte
	events [][]byte
}

func (s *faultyStore) get(_ context.Context, key string) ([]byte, error) { return s.values[key], nil }

func (s *faultyStore) put(_ context.Context, key string, value []byte, _ time.Duration) error {
	s.values[key], s.events = value, append(s.events, value)
	return nil
}

func (s *faultyStore) watch(_ context.Context, _ string, position *atomic.Uint64, see func([]byte)) error {
	for _, value := range s.events {
		see(value)
	}
	s.events = nil
	position.Store(1)
	return nil
}

func TestTheRingFindsEachKindOfWrongData(t *testing.T) {
	quick(t)
	for name, damage := range map[string]func(*ring, *faultyStore){
		"":                 func(*ring, *faultyStore) {},
		"a lost key":       func(r *ring, s *faultyStore) { delete(s.values, r.key(1)) },
		"a lost overwrite": func(r *ring, s *faultyStore) { s.values[r.key(1)] = r.value(1) },
		"a damaged value":  func(r *ring, s *faultyStore) { s.values[r.key(1)] = append(r.value(5), 0) },
		"a lost event":     func(_ *ring, s *faultyStore) { s.events = s.events[:1] },
		"a repeated event": func(_ *ring, s *faultyStore) { s.events = append(s.events, s.events[1]) },
		"swapped events":   func(_ *ring, s *faultyStore) { slices.Reverse(s.events) },
	} {
		r, s := newRing("ring/", 4, 100), &faultyStore{values: map[string][]byte{}}
		var errs []error
		for range 3 {
			errs = append(errs, r.follow(t.Context(), s), r.step(t.Context(), s), r.step(t.Context(), s))
		}
		damage(r, s)
		err := errors.Join(append(errs, r.follow(t.Context(), s), r.verify(t.Context(), s))...)
		if errors.Is(err, loadtest.ErrWrongData) != (name != "") {
			t.Errorf("with the damage %q, the result is %v", name, err)
		}
	}
}

func TestAScatteredRingFindsALostOverwriteWithoutAWatch(t *testing.T) {
	quick(t)
	r := newScatteredRing([][]byte{[]byte("a"), []byte("z")}, 100)
	s := &faultyStore{values: map[string][]byte{}}
	for range 5 {
		if err := r.step(t.Context(), s); err != nil {
			t.Fatal(err)
		}
	}
	s.values["z"] = r.value(3)
	if err := r.verify(t.Context(), s); !errors.Is(err, loadtest.ErrWrongData) {
		t.Errorf("the result is %v", err)
	}
}
