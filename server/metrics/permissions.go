package metrics

import (
	"github.com/flotilla-kv/flotilla/internal/access"
	"github.com/flotilla-kv/flotilla/placement/rules"
)

// For returns an Emitter that omits the prefixes, keyspaces and users that a caller may not see.
// They are omitted before MaxUsers and MaxKeyspaces apply, so a caller always finds their own.
func (e Emitter) For(perms *access.Set) Emitter {
	e.perms = perms
	return e
}

// MaySeeKeyspace reports whether a caller may see the metrics of a keyspace.
func MaySeeKeyspace(perms *access.Set, name string) bool {
	return perms.AllMetrics() || perms.Keyspace(name)&access.Read != 0
}

// ShowsKeyspace reports whether the caller may see a keyspace.
func (e Emitter) ShowsKeyspace(name string) bool { return MaySeeKeyspace(e.perms, name) }

func (e Emitter) showsPrefix(prefix []byte) bool {
	return e.perms.AllMetrics() || e.perms.Span(rules.Span(prefix))&access.Read != 0
}
