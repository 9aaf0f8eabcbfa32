package ranges

import "github.com/flotilla-kv/flotilla/internal/hlc"

// ClosedTimestamp returns the newest timestamp at which the local replica that contains key can
// serve a follower read, or 0 if there is none.
func (t *Table) ClosedTimestamp(key []byte) hlc.Timestamp {
	r := t.find(key)
	if r == nil {
		return 0
	}
	return r.state.Load().closed
}
