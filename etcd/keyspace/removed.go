package keyspace

import "github.com/flotilla-kv/flotilla/internal/hlc"

// Removed implements procedure.Interpreter. A keyspace whose revision is ahead of the clock is
// never forgotten, because only its head has that lead.
func (Interpreter) Removed(value []byte, written hlc.Timestamp) bool {
	h, err := DecodeHead(value)
	next := (&Head{}).UnusedRevision(hlc.New(written.Wall()+1, 0))
	return err == nil && h.Removed && h.Loading == 0 && h.Revision+skippedRevisions <= next
}
