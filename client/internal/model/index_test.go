package model

import (
	"fmt"
	"testing"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

func key(i int) []byte { return fmt.Appendf([]byte{kv.UserPrefix}, "%05d", i) }

func TestRequestsVisitFewKeys(t *testing.T) {
	t.Parallel()
	const keys, deleted = 5000, 4000
	c, sequence := New(1), uint64(0)
	write := func(verb kv.Verb, i int) hlc.Timestamp {
		sequence++
		id := kv.Identity{Client: 1, Sequence: sequence, Floor: 1}
		return c.Handle(1, &kv.Request{Verb: verb, Key: key(i), Identity: id}).Timestamp
	}
	var full, at hlc.Timestamp
	for i := range keys {
		full = write(kv.VerbPut, i)
	}
	write(kv.VerbDelete, keys-1)
	write(kv.VerbPut, keys-1) // its deletion will be forgotten, but not the key
	for i := range deleted {
		at = write(kv.VerbDelete, i)
	}
	check := func(what string, r *kv.Response, want int) {
		t.Helper()
		if len(r.Rows) != 1 || string(r.Rows[0].Key) != string(key(want)) {
			t.Errorf("%s: %+v, want key %d", what, r, want)
		}
		if c.index.visited > maxRecentDeletions+2 {
			t.Errorf("%s: visited %d entries", what, c.index.visited)
		}
		c.index.visited = 0
	}
	scan := func(at hlc.Timestamp, flags uint8, end int) *kv.Response {
		return c.Handle(1, &kv.Request{
			Verb: kv.VerbScan, Key: key(0), End: key(end), Limit: 1, Timestamp: at, Flags: flags,
		})
	}
	check("the first key", scan(0, 0, keys), deleted)
	check("the last key", scan(0, kv.FlagReverse, keys), keys-1)
	check("the last key before another", scan(0, kv.FlagReverse, keys-1), keys-2)
	check("a recent snapshot", scan(at-1, 0, keys), deleted-1)
	check("an old snapshot", scan(full, 0, keys), 0)
	for flags, want := range map[uint8]int{0: deleted, kv.FlagReverse: keys - 1} {
		check("a common prefix", c.Handle(1, &kv.Request{
			Verb: kv.VerbScan, Key: key(0), End: key(keys), Flags: flags,
			Delimiter: &kv.Delimiter{Bytes: []byte("04"), Offset: 1},
		}), want)
	}
	w := c.Watches(1)
	w.Handle(&kv.Request{Verb: kv.VerbWatch, ID: 1, Key: key(0), End: key(keys), Timestamp: at - 1})
	check("a watch", &w.Fill()[0], deleted-1)
	if !c.unchanged(kv.Check{Key: key(0), End: key(keys)}, at) || c.index.visited > 0 {
		t.Errorf("validating a span: visited %d entries", c.index.visited)
	}
}
