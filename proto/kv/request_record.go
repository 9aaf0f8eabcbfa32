package kv

// The record of a commit with a request ID (package server/api) has the key
//
//	18 ff(8) 00 hash
//
// Records follow the sessions, so they leave the system range together with them and then split
// like any other keys. No session has the ID ff(8). Only nodes may access records, and backups omit
// them.
const requestRecordPrefix = "\x18\xff\xff\xff\xff\xff\xff\xff\xff"

// MaxSessionID is the highest ID of a session.
const MaxSessionID = 1<<64 - 2

// SessionsEnd returns the key at which sessions end and request records begin.
func SessionsEnd() []byte { return []byte(requestRecordPrefix) }

// RequestRecordKey returns the key of the record for the hash of a user and a request ID.
func RequestRecordKey(hash []byte) []byte { return append([]byte(requestRecordPrefix+"\x00"), hash...) }

// IsRequestRecord reports whether an internal key lies among the request records.
func IsRequestRecord(key []byte) bool {
	n := len(requestRecordPrefix)
	return len(key) >= n && key[0] == SessionPrefix && string(key[:n]) == requestRecordPrefix
}
