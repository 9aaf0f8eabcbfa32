package kvfile

import (
	"fmt"
	"time"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/internal/humanize"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// ExpiryFilter keeps expiring keys out of a tsv export. That format has no column for the expiry,
// so an import would make them permanent.
type ExpiryFilter struct {
	Omitted int64 // rows skipped so far
}

// Skip reports whether an export in the given format must omit a row, and counts it.
func (f *ExpiryFilter) Skip(format string, row client.KeyValue) bool {
	if format != "tsv" || row.Expires.IsZero() {
		return false
	}
	f.Omitted++
	return true
}

// Warning describes the omitted rows. It is empty if there are none.
func (f *ExpiryFilter) Warning() string {
	if f.Omitted == 0 {
		return ""
	}
	return fmt.Sprintf("not exported: %s with a TTL, because tsv cannot hold an expiry (--format jsonl exports them)", humanize.Plural(f.Omitted, "key"))
}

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
