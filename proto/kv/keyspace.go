package kv

import (
	"bytes"
	"fmt"
)

// KeyspacePrefix is the first byte of all etcd keyspace keys. The span belongs to the system range
// until the first keyspace is created. Each keyspace has a dedicated range that starts at its head
// key:
//
//	19 name 00        the head, a row updated by every procedure that writes
//	19 name 00 row    the other rows
//
// Only procedures (VerbRun) write these keys, and only procedures and queries (VerbAsk) read them.
const KeyspacePrefix = 0x19

// MaxKeyspaceName is the maximum length of a keyspace name.
const MaxKeyspaceName = 63

// CheckKeyspaceName returns an error unless name is a valid keyspace name, which is a lowercase DNS
// label.
func CheckKeyspaceName(name string) error {
	fine := len(name) > 0 && len(name) <= MaxKeyspaceName &&
		name[0] != '-' && name[len(name)-1] != '-'
	for i := range len(name) {
		c := name[i]
		fine = fine && (c == '-' || '0' <= c && c <= '9' || 'a' <= c && c <= 'z')
	}
	if !fine {
		return fmt.Errorf("invalid keyspace name %q: use up to %d lowercase letters, digits and hyphens, with no hyphen at either end", name, MaxKeyspaceName)
	}
	return nil
}

// KeyspaceHead returns the key of a keyspace's head. The name must not contain a zero byte.
func KeyspaceHead(name string) []byte {
	return append(append([]byte{KeyspacePrefix}, name...), 0)
}

// KeyspaceEnd returns the exclusive end key of a keyspace.
func KeyspaceEnd(head []byte) []byte {
	end := bytes.Clone(head)
	end[len(end)-1] = 1
	return end
}

// CutKeyspaceKey splits a keyspace key into the head key and the rest.
func CutKeyspaceKey(key []byte) (head, row []byte, ok bool) {
	if len(key) < 2 || key[0] != KeyspacePrefix {
		return nil, nil, false
	}
	i := bytes.IndexByte(key, 0)
	if i < 2 || i > 1+MaxKeyspaceName {
		return nil, nil, false
	}
	return key[: i+1 : i+1], key[i+1:], true
}

// IsKeyspaceHead reports whether key is the head of a keyspace. A range that starts at such a key
// is a keyspace.
func IsKeyspaceHead(key []byte) bool {
	_, row, ok := CutKeyspaceKey(key)
	return ok && len(row) == 0
}

// SetUser names the user for whom a node forwards a request. The leader uses the name only to share
// its resources. It is sent as Expected, for which these verbs have no other use.
func (r *Request) SetUser(name string) {
	if name != "" && r.namesUser() {
		r.Expected = []byte(name)
	}
}

func (r *Request) namesUser() bool {
	switch r.Verb {
	case VerbRun, VerbAsk, VerbGet, VerbPut, VerbScan, VerbWatch:
		return true
	}
	return false
}

// User returns the name from SetUser, or nil.
func (r *Request) User() []byte {
	if r.namesUser() {
		return r.Expected
	}
	return nil
}
