package target

import (
	"bytes"
	"context"
	"errors"
	"iter"
	"strings"
	"sync"

	"github.com/tidwall/btree"
)

// Op is one of a target's four calls.
type Op uint8

// The calls of a target.
const (
	OpPut Op = iota
	OpGet
	OpList
	OpDelete
)

// Fault is what happens to a call of a Memory target.
type Fault uint8

// The faults of a Memory target.
const (
	NoFault      Fault = iota
	LoseRequest        // the call fails and has no effect
	LoseResponse       // the call takes effect, and then fails
)

// ErrInjected is the error of a call that a Fault hit.
var ErrInjected = errors.New("injected target fault")

// Memory is a target for tests, in which any call can be made to fail. It is deterministic.
type Memory struct {
	mu      sync.Mutex
	objects btree.Map[string, []byte]
	faults  func(op Op, name string) Fault
}

var _ Target = (*Memory)(nil)

// NewMemory returns an empty target without faults.
func NewMemory() *Memory { return &Memory{} }

// SetFaults installs a function that decides the fate of each call; nil removes it. For a listing,
// name is the prefix. Calls of f are serialized, and f must not use the target.
func (m *Memory) SetFaults(f func(op Op, name string) Fault) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.faults = f
}

// Clone returns an independent target with the same objects and no faults.
func (m *Memory) Clone() *Memory {
	m.mu.Lock()
	defer m.mu.Unlock()
	return &Memory{objects: *m.objects.Copy()}
}

// String implements Target.
func (m *Memory) String() string { return "memory" }

// call runs effect under the lock, subject to faults.
func (m *Memory) call(ctx context.Context, op Op, name string, effect func()) error {
	if err := ctx.Err(); err != nil {
		return err
	}
	if op != OpList {
		if err := CheckName(name); err != nil {
			return err
		}
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	fault := NoFault
	if m.faults != nil {
		fault = m.faults(op, name)
	}
	if fault != LoseRequest {
		effect()
	}
	if fault != NoFault {
		return ErrInjected
	}
	return nil
}

// Put implements Target.
func (m *Memory) Put(ctx context.Context, name string, data []byte) error {
	return m.call(ctx, OpPut, name, func() { m.objects.Set(name, bytes.Clone(data)) })
}

// Get implements Target.
func (m *Memory) Get(ctx context.Context, name string, limit int64) ([]byte, error) {
	var data []byte
	var found bool
	switch err := m.call(ctx, OpGet, name, func() { data, found = m.objects.Get(name) }); {
	case err != nil:
		return nil, err
	case !found:
		return nil, ErrNotFound
	case int64(len(data)) > limit:
		return nil, ErrTooLarge
	}
	return bytes.Clone(data), nil
}

// Delete implements Target.
func (m *Memory) Delete(ctx context.Context, name string) error {
	return m.call(ctx, OpDelete, name, func() { m.objects.Delete(name) })
}

// List implements Target. With LoseResponse, the listing fails after its last entry.
func (m *Memory) List(ctx context.Context, prefix, after string) iter.Seq2[Entry, error] {
	return func(yield func(Entry, error) bool) {
		objects := new(btree.Map[string, []byte])
		err := m.call(ctx, OpList, prefix, func() { objects = m.objects.Copy() })
		more := true
		objects.Ascend(max(prefix, after+"\x00"), func(name string, data []byte) bool {
			if !strings.HasPrefix(name, prefix) {
				return false
			}
			more = yield(Entry{name, int64(len(data))}, nil)
			return more
		})
		if more && err != nil {
			yield(Entry{}, err)
		}
	}
}
