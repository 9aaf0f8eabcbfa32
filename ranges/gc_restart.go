package ranges

import (
	"context"

	"github.com/flotilla-kv/flotilla/proto/kv"
)

// FindEmptied marks the spans that hold mostly collected data, because a restart forgets those that
// were waiting for a compaction. It visits the replicas only if the store as a whole is a quarter
// larger than they are. Compression can hide such spans, which then wait for Pebble. It is safe for
// concurrent use.
func (t *Table) FindEmptied(ctx context.Context) error {
	st, replicas := t.cfg.Store.State(), t.all()
	excess, err := st.TableBytes([]byte{kv.SystemPrefix}, []byte{kv.EndPrefix})
	for _, r := range replicas {
		excess -= r.state.Load().size() * 5 / 4
	}
	if err != nil || excess < minDeadBytes {
		return err
	}
	for _, r := range replicas {
		s := r.state.Load()
		if ctx.Err() != nil || !s.initialized() || r.isOverwritten(s) {
			continue
		}
		size, err := st.TableBytes(s.desc.GetStart(), s.desc.GetEnd())
		if err != nil {
			return err
		}
		if size-s.size() >= max(minDeadBytes, s.size()) {
			st.MarkEmptied(s.desc.GetStart(), s.desc.GetEnd())
		}
	}
	return nil
}
