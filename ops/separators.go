package ops

import (
	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/internal/friend"
)

// WithSeparators is client.WithDelimiter for tools that do not know which of a few bytes separates
// the parts of a key.
func WithSeparators(prefix []byte, separators string) client.ScanOption {
	return friend.Static[client.Client]().WithSeparators(prefix, separators)
}
