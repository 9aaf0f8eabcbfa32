package mvcc

import (
	"bytes"

	"github.com/flotilla-kv/flotilla/proto/kv"
)

// ImplicitCommits returns a commit record for each parallel commit whose staged locks are all in
// the list, for tools that read a store offline. It does not see the values that the locks replace,
// so it also includes a transaction that one of their expiries was about to abort.
func ImplicitCommits(locks []Lock) (records []Record) {
	type name struct {
		key              string
		client, sequence uint64
	}
	staged := make(map[name]*Lock)
	for i := range locks {
		if l := &locks[i]; l.Staged {
			staged[name{string(l.Key), l.Version.Identity.Client, l.Version.Identity.Sequence}] = l
		}
	}
	for i := range locks {
		anchor := &locks[i]
		r := Record{
			Anchor: anchor.Key, Identity: anchor.Version.Identity, At: anchor.At,
			Committed: anchor.Staged && bytes.Equal(anchor.Key, anchor.Anchor),
		}
		for _, key := range anchor.Others {
			l := staged[name{string(key), r.Identity.Client, r.Identity.Sequence}]
			if l == nil {
				r.Committed = false
				break
			}
			r.At = max(r.At, l.At)
		}
		if r.Committed && r.At <= kv.StagingLimit(anchor.At) {
			records = append(records, r)
		}
	}
	return records
}
