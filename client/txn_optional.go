package client

import "github.com/flotilla-kv/flotilla/proto/kv"

// PutIfSpace is like [Tx.Put], for a write that the transaction can do without, such as a hint. A
// full prefix or disk accepts only deletions, so an ordinary put would keep a transaction from
// freeing space. If the commit is refused for lack of space, it is sent again without these writes.
// A key that the transaction also writes in another way is never left out.
func (tx *Tx) PutIfSpace(key, value []byte) {
	k, err := internalKey("put", key)
	tx.unhold(key)
	tx.mu.Lock()
	defer tx.mu.Unlock()
	_, written := tx.writes.Get(string(k))
	optional := !tx.ended && (!written || tx.optional[string(k)])
	tx.setLocked(kv.Op{Key: k, Value: tx.own(value)}, err)
	if optional {
		if tx.optional == nil {
			tx.optional = map[string]bool{}
		}
		tx.optional[string(k)] = true
	}
}

// dropOptional removes the writes of PutIfSpace after a commit was refused for lack of space, and
// reports whether there were any.
func (tx *Tx) dropOptional(r *kv.Response) bool {
	if r.Code != kv.CodeReadOnly || r.Count == kv.ByMode {
		return false
	}
	tx.mu.Lock()
	defer tx.mu.Unlock()
	for key := range tx.optional {
		tx.writes.Delete(key)
	}
	return len(tx.optional) > 0
}
