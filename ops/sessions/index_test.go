package sessions

import (
	"bytes"
	"fmt"
	"path/filepath"
	"strings"
	"sync"
	"testing"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/rows"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

func user(key string) []byte { return kv.UserKey(nil, []byte(key)) }

func attachment(session uint64, key string, version hlc.Timestamp) rows.Row {
	return rows.Row{Key: kv.AttachedKey(session, user(key)), Timestamp: version}
}

func check(t *testing.T, errs ...error) {
	t.Helper()
	for _, err := range errs {
		if err != nil {
			t.Fatal(err)
		}
	}
}

func TestOnlyTheVersionOfAnAttachmentIsAttached(t *testing.T) {
	t.Parallel()
	x := NewIndex(t.TempDir(), user("b"), user("y"))
	ended := attachment(3, "ended", 10)
	ended.Deleted = true
	check(t, x.Add(attachment(1, "lock", 20)), x.Add(attachment(2, "lock", 10)), x.Add(ended),
		x.Add(attachment(1, "a", 10)), x.Add(attachment(1, "y", 10)),
		x.Add(rows.Row{Key: kv.SessionKey(1), Timestamp: 10}), x.Add(rows.Row{Key: user("plain"), Timestamp: 10}))
	ending, replica := attachment(4, "ending", 10), Replica{Range: 1, Node: 2}
	ending.Deleted = true
	x.AddUnresolved(ending, Replica{})
	// After a split, the replica holds only the second of these rows.
	x.AddUnresolved(attachment(4, "pending", 10), replica)
	x.AddUnresolved(attachment(4, "aborted", 10), replica)
	x.ForgetUnresolved(replica, func(row []byte) bool { return !bytes.HasSuffix(row, []byte("pending")) })
	// The keys are in no order, and some repeat.
	for _, c := range []struct {
		key     string
		version hlc.Timestamp
		want    Match
	}{
		{"pending", 9, Match{}},
		{"pending", 10, Match{Possible: true}},
		{"aborted", 10, Match{}},
		{"ending", 9, Match{Possible: true}},
		{"ending", 10, Match{}},
		{"lock", 20, Match{Attached: true, Session: 1, Latest: 20}},
		{"lock", 10, Match{Attached: true, Session: 2, Latest: 20}},
		{"lock", 21, Match{Latest: 20}},
		{"ended", 9, Match{Possible: true}},
		{"ended", 10, Match{}},
		{"plain", 10, Match{}},
		{"y", 10, Match{}},
		{"a", 10, Match{}},
	} {
		if got, err := x.Find(t.Context(), user(c.key), c.version); got != c.want || err != nil {
			t.Errorf("%s at %d: got %+v, want %+v: %v", c.key, c.version, got, c.want, err)
		}
	}
	check(t, x.Close())
}

// spilling returns an index that holds only a few rows in memory.
func spilling(dir string) *Index {
	x := NewIndex(dir, user(""), []byte{kv.EndPrefix})
	x.config.MemoryBytes = 1 << 10
	x.byKey = rows.NewSorter(x.config)
	return x
}

func TestASpilledIndexTakesRowsBetweenLookups(t *testing.T) {
	t.Parallel()
	const keys = 300
	x := spilling(t.TempDir())
	for round := range 3 {
		for i := round; i < keys; i += 3 {
			check(t, x.Add(attachment(uint64(keys-i), fmt.Sprintf("%03d", i), 7)))
		}
		for i := range keys {
			m, err := x.Find(t.Context(), user(fmt.Sprintf("%03d", i)), 7)
			if err != nil || m.Attached != (i%3 <= round) {
				t.Fatalf("round %d, key %d: %+v, %v", round, i, m, err)
			}
		}
	}
	check(t, x.Close())
}

func TestAnIndexThatLostRowsAnswersNoLookup(t *testing.T) {
	t.Parallel()
	x := spilling(filepath.Join(t.TempDir(), "missing"))
	check(t, x.Add(attachment(1, "lock", 7)))
	if err := x.Add(attachment(1, strings.Repeat("k", 2<<10), 7)); err == nil {
		t.Error("the index spilled to a missing directory")
	}
	if row, err := x.Mark(t.Context(), rows.FromSlice([]rows.Row{{Key: user("lock")}}), nil).Next(); err == nil {
		t.Errorf("got %+v", row)
	}
}

func TestCursorsLookUpConcurrentlyAndSeeLaterRows(t *testing.T) {
	t.Parallel()
	const keys = 300
	x, cursors := spilling(t.TempDir()), make([]Cursor, 4)
	for round := range 2 {
		first := round * keys // above the earlier keys, so only the new rows can restart a pass
		for i := first; i < first+keys; i += 2 {
			check(t, x.Add(attachment(1, fmt.Sprintf("%03d", i), 7)))
		}
		var running sync.WaitGroup
		for c := range cursors {
			running.Go(func() {
				for i := first; i < first+keys; i++ {
					m, err := x.FindWith(t.Context(), &cursors[c], user(fmt.Sprintf("%03d", i)), 7)
					if err != nil || m.Attached != (i%2 == 0) {
						t.Errorf("cursor %d, key %d: %+v, %v", c, i, m, err)
						return
					}
				}
			})
		}
		running.Wait()
	}
	check(t, x.Close())
}
