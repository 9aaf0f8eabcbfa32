package mvcc

import (
	"fmt"
	"slices"
	"testing"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/rows"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

func keysOf(page []kv.KeyValue) (keys []string) {
	for _, row := range page {
		keys = append(keys, string(row.Key))
	}
	return keys
}

func TestADelimiterVisitsOneKeyOfEachPrefix(t *testing.T) {
	t.Parallel()
	const prefixes, each = 20, 50
	s := newGapStore(t, 2)
	for i := range prefixes {
		var keys [][]byte
		for j := range each {
			keys = append(keys, fmt.Appendf(nil, "%02d/%02d", i, j))
		}
		s.stage(false, keys...)()
		s.stage(true, slices.Concat(keys[:10], keys[each-10:])...)()
	}
	for _, reverse := range []bool{false, true} {
		for _, most := range []int{11 * prefixes, prefixes} { // the second scan knows the gaps
			it := s.open(s.set.Open(&s.cache))
			page, _, err := it.Scan(ScanOptions{
				Start: []byte("0"), End: []byte("9"), Timestamp: s.now, Reverse: reverse,
				Delimiter: &kv.Delimiter{Bytes: []byte("/")},
			})
			s.check(err)
			if len(page) != prefixes || it.Visited() > most {
				t.Errorf("reverse %v: visited %d keys for %q", reverse, it.Visited(), keysOf(page))
			}
			s.check(it.Close())
		}
	}
	// No gap covers the keys that were passed.
	it := s.open(s.set.Open(&s.cache))
	page, _, err := it.Scan(ScanOptions{Start: []byte("0"), Timestamp: s.now})
	if s.check(err); len(page) != prefixes*(each-20) {
		t.Errorf("a later scan found %d keys", len(page))
	}
	s.check(it.Close())
}

func TestOnlyALiveKeyStandsForAPrefix(t *testing.T) {
	t.Parallel()
	w := &writer{t: t, db: openDB(t, 512)}
	const now = hlc.Timestamp(100 << hlc.LogicalBits)
	for key, v := range map[string]Version{
		"deleted/1": {Timestamp: 1, Tombstone: true}, "expired/1": {Timestamp: 1, Expiry: 50},
		"future/1": {Timestamp: now + 1}, "lock/line": {Timestamp: 1, Marks: rows.MarkLock},
		"mixed/1": {Timestamp: 1, Expiry: 50}, "mixed/2": {Timestamp: 1, Expiry: 200},
		"mixed/line": {Timestamp: 1, Marks: rows.MarkLock},
	} {
		w.put([]byte(key), v)
	}
	it, err := NewIterator(w.db, nil, nil)
	w.check(err)
	defer func() { w.check(it.Close()) }()
	for _, c := range []struct {
		reverse, withLocks bool
		want               string
	}{
		{false, false, "[mixed/2]"}, {true, false, "[mixed/2]"},
		{false, true, "[lock/line mixed/2]"}, {true, true, "[mixed/line lock/line]"},
	} {
		page, _, err := it.Scan(ScanOptions{
			Timestamp: now, Reverse: c.reverse,
			Delimiter: &kv.Delimiter{Bytes: []byte("/"), WithLocks: c.withLocks},
		})
		if w.check(err); fmt.Sprint(keysOf(page)) != c.want {
			t.Errorf("%+v: got %q", c, keysOf(page))
		}
	}
}
