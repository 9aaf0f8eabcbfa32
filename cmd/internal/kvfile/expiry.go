package kvfile

import (
	"time"

	"github.com/flotilla-kv/flotilla/proto/kv"
)

// Expiry is the JSON form of the time at which a key expires.
type Expiry struct{ time.Time }

// MarshalJSON writes the time in UTC.
func (e Expiry) MarshalJSON() ([]byte, error) { return e.UTC().MarshalJSON() }

// UnmarshalJSON accepts null, or an RFC 3339 time at which a key can expire.
func (e *Expiry) UnmarshalJSON(data []byte) error {
	err := e.Time.UnmarshalJSON(data)
	if err != nil || !e.IsZero() && (e.UnixMilli() <= 0 || e.UnixMilli() > kv.MaxExpiry) {
		return errExpiry
	}
	return nil
}
