package store

import "github.com/flotilla-kv/flotilla/internal/ids"

// PutCheckpoint stages a replica's last checkpoint of session deadlines. It belongs in the batch
// that applies the checkpoint's entry. It is deleted with the replica, and when a snapshot replaces
// the replica.
func (st *State) PutCheckpoint(b *Batch, r ids.RangeID, entry []byte) error {
	return b.b.Set(rangeKey(r, rangeCheckpoint), entry, nil)
}

// Checkpoint returns a copy of what PutCheckpoint stored, or nil.
func (st *State) Checkpoint(r ids.RangeID) ([]byte, error) {
	return st.s.get(rangeKey(r, rangeCheckpoint))
}
