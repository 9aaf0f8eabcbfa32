package format

import (
	"context"
	"iter"
	"testing"

	"github.com/flotilla-kv/flotilla/backup/target"
	"github.com/flotilla-kv/flotilla/backup/target/targettest"
)

// ignoresStart is a store whose listings always begin with the first object.
type ignoresStart struct{ target.Target }

func (s ignoresStart) List(ctx context.Context, prefix, _ string) iter.Seq2[target.Entry, error] {
	return s.Target.List(ctx, prefix, "")
}

func TestProbeRefusesAStoreThatCannotBeRead(t *testing.T) {
	t.Parallel()
	ctx, store := t.Context(), target.NewMemory()
	if err := Probe(ctx, store); err != nil || Probe(ctx, ignoresStart{store}) == nil {
		t.Errorf("a wrong listing was accepted, or a right one refused: %v", err)
	}
	if left := targettest.Names(t, store, "", ""); len(left) > 0 {
		t.Errorf("the probes left %v", left)
	}
	for denied := target.OpPut; denied <= target.OpDelete; denied++ {
		store.SetFaults(func(op target.Op, _ string) target.Fault {
			if op == denied {
				return target.LoseRequest
			}
			return target.NoFault
		})
		if err := Probe(ctx, store); (err == nil) != (denied == target.OpDelete) {
			t.Errorf("without call %d: %v", denied, err)
		}
	}
	if err := CheckEmpty(ctx, store); err != nil {
		t.Errorf("with the objects of a probe: %v", err)
	}
}
