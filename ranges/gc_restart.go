package ranges

import (
	"context"

	"github.com/flotilla-kv/flotilla/internal/dormant"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// FindEmptied marks the spans that hold mostly collected data, because a restart forgets those that
// were waiting for a compaction. It visits the replicas only if the store as a whole is a quarter
// larger than they are. Compression can hide such spans, which then wait for Pebble. It is safe for
// concurrent use.
func (t *Table) FindEmptied(ctx context.Context) error {
	st := t.cfg.Store.State()
	excess, err := st.TableBytes([]byte{kv.SystemPrefix}, []byte{kv.EndPrefix})
	t.eachState(func(_ *Replica, s *state) bool {
		excess -= s.size() * 5 / 4
		return excess >= minDeadBytes
	})
	if err != nil || excess < minDeadBytes {
		return err
	}
	t.eachState(func(r *Replica, s *state) bool {
		if s.initialized() && !r.isOverwritten(s) {
			var size int64
			size, err = st.TableBytes(s.desc.GetStart(), s.desc.GetEnd())
			if err == nil && size-s.size() >= max(minDeadBytes, s.size()) {
				st.MarkEmptied(s.desc.GetStart(), s.desc.GetEnd())
			}
		}
		return err == nil && ctx.Err() == nil
	})
	return err
}

// eachState visits all replicas until visit returns false. The dormant ones share a stand-in, which
// has only a table and a state.
func (t *Table) eachState(visit func(r *Replica, s *state) bool) {
	for _, r := range t.all() {
		if !visit(r, r.state.Load()) {
			return
		}
	}
	view := &Replica{table: t}
	t.eachMark(func(e *dormant.Entry) bool {
		view.state.Store(stateOfMark(e.Mark.Decode()))
		return visit(view, view.state.Load())
	})
}
