package kv

import (
	"errors"
	"time"

	"github.com/flotilla-kv/flotilla/internal/hlc"
)

// An expiry is a wall time in milliseconds since the Unix epoch, or 0 for none. A value with an
// expiry does not exist at any timestamp in or after that millisecond. Package ranges explains why
// that is linearizable (expiry.go).

// MaxTTL is the longest time to live of a key: 100 years.
const MaxTTL = 100 * 365 * 24 * time.Hour

// MaxExpiry is the latest expiry, and the last millisecond that a timestamp can hold.
const MaxExpiry = int64(hlc.MaxTimestamp >> hlc.LogicalBits)

// Expired reports whether an expiry has passed at ts.
func Expired(expiry int64, ts hlc.Timestamp) bool { return expiry != 0 && expiry <= ts.Wall() }

// Earlier returns the earlier of two expiries.
func Earlier(a, b int64) int64 {
	if a == 0 || b != 0 && b < a {
		return b
	}
	return a
}

// ExpiryTime converts an expiry to a time. It returns the zero time if there is no expiry.
func ExpiryTime(expiry int64) time.Time {
	if expiry == 0 {
		return time.Time{}
	}
	return time.UnixMilli(expiry)
}

// Lifetime specifies when a written value expires: never (0), after a time to live (For), at a
// fixed time (Until), or when the value that it replaces would have (Keep). The low bits hold the
// kind, and the others a number of milliseconds.
type Lifetime uint64

const (
	lifetimeFor   = 1
	lifetimeUntil = 2
	lifetimeBits  = 2
)

// Keep is the lifetime that keeps the key's expiry, if it has one.
const Keep Lifetime = 3

// For returns the lifetime that ends ttl after the write, rounded up to a millisecond. Check
// reports a ttl that is out of range.
func For(ttl time.Duration) Lifetime {
	ttl = min(max(ttl, 0), MaxTTL+1)
	return Lifetime((ttl+time.Millisecond-1)/time.Millisecond)<<lifetimeBits | lifetimeFor
}

// Until returns the lifetime that ends at an expiry. Check reports one that is out of range.
func Until(expiry int64) Lifetime {
	if expiry == 0 {
		return 0
	}
	return Lifetime(min(max(expiry, 0), MaxExpiry+1))<<lifetimeBits | lifetimeUntil
}

func (l Lifetime) split() (kind uint8, millis int64) {
	return uint8(l & (1<<lifetimeBits - 1)), int64(l >> lifetimeBits)
}

// Check returns an error unless the lifetime is valid for a put or, if deletes is set, a deletion.
func (l Lifetime) Check(deletes bool) error {
	switch kind, millis := l.split(); {
	case l == 0:
	case deletes:
		return errors.New("a deletion cannot have a TTL")
	case l == Keep:
	case kind == lifetimeFor && millis == 0:
		return errors.New("the TTL must be positive: omit it for a key that never expires")
	case kind == lifetimeFor && millis > MaxTTL.Milliseconds():
		return errors.New("the TTL exceeds the limit of 100 years: omit it for a key that never expires")
	case kind == lifetimeUntil && (millis == 0 || millis > MaxExpiry):
		return errors.New("the expiry must be between the years 1970 and 4199")
	case kind != lifetimeFor && kind != lifetimeUntil:
		return errors.New("the TTL is of an unknown kind")
	}
	return nil
}

// IsTTL reports whether the expiry depends on the timestamp of the write.
func (l Lifetime) IsTTL() bool {
	kind, _ := l.split()
	return kind == lifetimeFor
}

// Replacing returns the lifetime of a write that replaces a live value with an expiry, or 0 for
// none. The result is never Keep. An addition keeps the expiry, and applies l only without one.
func (l Lifetime) Replacing(expiry int64, adds bool) Lifetime {
	if l == Keep || adds && expiry != 0 {
		return Until(expiry)
	}
	return l
}

// Expiry returns the expiry of a value that is written at ts.
func (l Lifetime) Expiry(ts hlc.Timestamp) int64 {
	kind, millis := l.split()
	if kind == lifetimeFor {
		return min(ts.Wall()+millis, MaxExpiry)
	}
	return millis
}
