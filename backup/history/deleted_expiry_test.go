package history

import (
	"testing"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/rows"
)

func TestAValueThatExpiredDoesNotCountAsDeleted(t *testing.T) {
	var all []rows.Row
	for i, key := range []string{"expired", "removed"} {
		all = append(all, rows.Row{Key: []byte(key), Timestamp: hlc.New(20, 0), Deleted: true},
			rows.Row{Key: []byte(key), Timestamp: hlc.New(10, 0), Expiry: int64(15 + 10*i)},
			rows.Row{Key: []byte(key), Timestamp: hlc.New(5, 0)})
	}
	row, err := (&lastValues{Iterator: rows.FromSlice(all)}).Next()
	if err != nil || string(row.Key) != "removed" {
		t.Fatalf("got %q, %v", row.Key, err)
	}
}
