package kvfile

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"time"

	"github.com/flotilla-kv/flotilla/internal/humanize"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// Expiry is the JSON form of the time at which a key expires.
type Expiry struct{ time.Time }

// MarshalJSON writes the time in UTC.
func (e Expiry) MarshalJSON() ([]byte, error) { return e.UTC().MarshalJSON() }

// parseExpiry parses a record's expires field, which may be absent or null. A time without a zone
// needs one from the user: the file may come from any machine, and a key that expires early is
// lost.
func parseExpiry(field json.RawMessage, zone *time.Location) (time.Time, error) {
	if field == nil || string(field) == "null" {
		return time.Time{}, nil
	}
	var text string
	_ = json.Unmarshal(field, &text)         // any other type leaves it empty, which is not a time
	t, err := time.Parse(time.RFC3339, text) // as in an export, and much faster
	if err != nil {
		t, err = humanize.ParseTime(text, zone)
	}
	switch {
	case errors.Is(err, humanize.ErrNoZone):
		return t, fmt.Errorf("expires %q %w: name it with --time-zone, such as UTC, local or Europe/Berlin", text, err)
	case errors.Is(err, humanize.ErrNotATime),
		err == nil && !t.IsZero() && (t.UnixMilli() <= 0 || t.UnixMilli() > kv.MaxExpiry):
		return t, fmt.Errorf("%w, not %.60q", errExpiry, cmp.Or(text, string(field)))
	case err != nil:
		return t, fmt.Errorf("expires %.60q %w", text, err)
	}
	return t, nil
}
