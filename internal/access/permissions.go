package access

import (
	"fmt"
	"strings"
)

// Permissions is a bit set of allowed operations. The bit values are persisted.
type Permissions uint32

// The permissions. Admin implies the others.
const (
	Read  Permissions = 1 << 0
	Write Permissions = 1 << 1
	Admin Permissions = 1 << 2
	// Metrics is granted on the whole cluster, and only from version.MetricsPermission on.
	Metrics Permissions = 1 << 3

	all = Read | Write | Admin // the permissions on keys
)

// Parse parses a comma-separated list such as "read,write".
func Parse(text string) (r Permissions, err error) {
	for word := range strings.SplitSeq(text, ",") {
		switch strings.ToLower(strings.TrimSpace(word)) {
		case "read":
			r |= Read
		case "write":
			r |= Write
		case "admin":
			r |= Admin
		case "metrics":
			r |= Metrics
		default:
			return 0, fmt.Errorf("unknown permission %q: use read, write, admin or metrics, separated by commas", word)
		}
	}
	return r, nil
}

// String returns the permissions in the format of Parse.
func (r Permissions) String() string {
	var words []string
	for i, word := range []string{"read", "write", "admin", "metrics"} {
		if r&(1<<i) != 0 {
			words = append(words, word)
		}
	}
	return strings.Join(words, ",")
}

// verb returns "read", "write" or "administer" for the lowest permission bit set in r, for use in
// error messages.
func (r Permissions) verb() string {
	switch {
	case r&Read != 0:
		return "read"
	case r&Write != 0:
		return "write"
	}
	return "administer"
}

// withImplied adds the permissions that Admin implies.
func (r Permissions) withImplied() Permissions {
	if r&Admin != 0 {
		return all
	}
	return r
}
