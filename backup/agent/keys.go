package agent

import (
	"github.com/flotilla-kv/flotilla/client/core"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/placement/meta"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// Stored reports whether backups hold the row with this internal key. The package comment lists
// those rows.
func Stored(key []byte) bool {
	return key[0] != kv.SystemPrefix && !kv.IsRequestRecord(key) || meta.IsBackedUp(key)
}

// NewWatch returns the watch that feeds a LogWriter whose log ends at after.
func NewWatch(after hlc.Timestamp) *core.Watch {
	return &core.Watch{
		Start: []byte{kv.SystemPrefix}, End: []byte{kv.EndPrefix}, After: after,
		Unordered: true, Backup: true,
	}
}
