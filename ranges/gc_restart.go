package ranges

import (
	"cmp"
	"context"

	"github.com/flotilla-kv/flotilla/internal/dormant"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// FindEmptied marks the spans that hold mostly collected data, because a restart forgets those that
// were waiting for a compaction. It visits the replicas only if the store as a whole is a quarter
// larger than they are. Compression can hide such spans, which then wait for Pebble. It is safe for
// concurrent use.
func (t *Table) FindEmptied(ctx context.Context) error {
	st, view := t.cfg.Store.State(), &Replica{table: t}
	excess, err := st.TableBytes([]byte{kv.SystemPrefix}, []byte{kv.EndPrefix})
	t.eachState(func(_ *Replica, s *state) bool {
		excess -= s.size() * 5 / 4
		return excess >= minDeadBytes
	})
	if err != nil || excess < minDeadBytes {
		return err
	}
	t.eachState(func(r *Replica, s *state) bool {
		if s.initialized() && !cmp.Or(r, view).isOverwritten(s) {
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

// eachState visits all replicas until visit returns false. r is nil for a dormant one.
func (t *Table) eachState(visit func(r *Replica, s *state) bool) {
	for _, r := range t.all() {
		if !visit(r, r.state.Load()) {
			return
		}
	}
	t.eachMark(func(e *dormant.Entry) bool { return visit(nil, stateOfMark(e.Mark.Decode())) })
}
