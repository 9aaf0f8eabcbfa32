package ops

import (
	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/internal/friend"
)

// WithLockKeys makes a scan include the keys of locks and elections, for tools that show them.
func WithLockKeys() client.ScanOption { return friend.Static[client.Client]().WithLockKeys() }

// ReplaceLocks lets a transaction write the keys of locks, for tools that repair them.
func ReplaceLocks(tx *client.Tx) { friend.Static[client.Client]().ReplaceLocks(tx) }
