package kv

import (
	"bytes"
	"encoding/binary"
	"time"
)

// Session keys, which are in the system range:
//
//	18 id(8)      a session: a marshalled metapb.Session
//	18 id(8) key  attaches an internal user key, which is deleted when the session ends; no value.
//	              It applies only while the key's latest version equals that of this row.
//
// Clients write both in transactions; see package client, session.go.
const (
	SessionPrefix = 0x18
	sessionLen    = 9
)

// Bounds of a session's time to live.
const (
	MinSessionTTL = time.Second
	MaxSessionTTL = 24 * time.Hour
)

// SessionKey returns the key of a session.
func SessionKey(id uint64) []byte {
	return binary.BigEndian.AppendUint64([]byte{SessionPrefix}, id)
}

// SessionEnd returns the exclusive end key of a session and its attachments.
func SessionEnd(id uint64) []byte {
	if id == 1<<64-1 {
		return []byte{SessionPrefix + 1}
	}
	return SessionKey(id + 1)
}

// AttachedKey returns the key of the row that attaches a key to a session.
func AttachedKey(id uint64, key []byte) []byte { return append(SessionKey(id), key...) }

// CutSessionKey splits a session key. attached is empty for the session's own row.
func CutSessionKey(key []byte) (id uint64, attached []byte, ok bool) {
	if len(key) < sessionLen || key[0] != SessionPrefix || IsRequestRecord(key) {
		return 0, nil, false
	}
	return binary.BigEndian.Uint64(key[1:]), key[sessionLen:], true
}

// IsSessionRow reports whether a key is that of a session's own row.
func IsSessionRow(key []byte) bool {
	return len(key) == sessionLen && key[0] == SessionPrefix && !IsRequestRecord(key)
}

// OfUsers reports whether clients may access a key, which must be a user key or a session key.
func OfUsers(key []byte) bool {
	return len(key) > 0 && (key[0] == UserPrefix || key[0] == SessionPrefix)
}

// EndsWithUsers reports whether end is a valid end key for a client's span that begins at start.
func EndsWithUsers(start, end []byte) bool {
	return len(start) > 0 && len(end) > 0 &&
		(end[0] == start[0] || bytes.Equal(end, []byte{start[0] + 1}))
}
