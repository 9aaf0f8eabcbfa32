package kv

import (
	"slices"
	"strconv"
)

// String returns the name used in logs and metrics, such as "code(99)" for an unknown code.
func (c Code) String() string {
	switch c {
	case CodeOK:
		return "ok"
	case CodeNotFound:
		return "not-found"
	case CodeConflict:
		return "conflict"
	case CodeNotLeader:
		return "not-leader"
	case CodeWrongRange:
		return "wrong-range"
	case CodeUnavailable:
		return "unavailable"
	case CodeOverloaded:
		return "overloaded"
	case CodeUnknownOutcome:
		return "unknown-outcome"
	case CodeCrossRange:
		return "cross-range"
	case CodeInvalid:
		return "invalid"
	case CodeTooLarge:
		return "too-large"
	case CodeReadOnly:
		return "read-only"
	case CodeBelowThreshold:
		return "below-threshold"
	case CodeInternal:
		return "internal"
	case CodeUnknownVerb:
		return "unknown-verb"
	case CodeLocked:
		return "locked"
	case CodeDenied:
		return "denied"
	default:
		return "code(" + strconv.Itoa(int(c)) + ")"
	}
}

// UserKey appends the internal key for a user key to dst and returns the extended slice.
func UserKey(dst, key []byte) []byte {
	return append(append(slices.Grow(dst, 1+len(key)), UserPrefix), key...)
}

// StripUserKey returns the user key within an internal key, which it aliases. ok is false for other
// internal keys.
func StripUserKey(internal []byte) (key []byte, ok bool) {
	if len(internal) == 0 || internal[0] != UserPrefix {
		return nil, false
	}
	return internal[1:], true
}

// PrefixEnd returns the first key after all keys with a prefix, or nil if no key follows them.
func PrefixEnd(prefix []byte) []byte {
	for i := len(prefix) - 1; i >= 0; i-- {
		if prefix[i] != 0xff {
			return append(prefix[:i:i], prefix[i]+1)
		}
	}
	return nil
}
