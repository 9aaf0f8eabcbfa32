package format_test

import (
	"bytes"
	"testing"

	"github.com/flotilla-kv/flotilla/backup/format"
	"github.com/flotilla-kv/flotilla/backup/format/agekey"
	"github.com/flotilla-kv/flotilla/backup/target"
	"github.com/flotilla-kv/flotilla/internal/hlc"
)

func TestAMomentIsInsideOnlyTheLoadsOfItsKeys(t *testing.T) {
	t.Parallel()
	ctx := t.Context()
	b, err := format.Init(ctx, target.NewMemory(), format.Config{Cluster: 7})
	first := format.Loading{Prefix: []byte("a/"), Began: 20}
	second := format.Loading{Prefix: []byte("b/"), Began: 30}
	third := format.Loading{Prefix: []byte("d/"), Began: 72}
	ended := format.Loading{Prefix: []byte("d/"), Began: 72, Ended: 75}
	list := func(seen hlc.Timestamp, loads ...format.Loading) format.LoadList {
		return format.LoadList{Seen: seen, Loads: loads}
	}
	for _, err := range []error{
		err,
		b.WriteLoad(ctx, format.Load{Sequence: 1, From: 10}, list(21, first)),
		b.WriteLoad(ctx, format.Load{Sequence: 2, From: 10}, list(31, first, second)),
		b.WriteLoad(ctx, format.Load{Sequence: 3, From: 10}, list(40, second)),
		b.WriteNote(ctx, format.Load{Sequence: 4, From: 10, To: 50}),
		// An agent of release 0.7.0 lists no keys, and has deleted its first note.
		b.WriteNote(ctx, format.Load{Sequence: 6, From: 60, To: 70}),
		b.WriteLoad(ctx, format.Load{Sequence: 7, From: 71}, list(73, third)),
		b.WriteLoad(ctx, format.Load{Sequence: 8, From: 71}, list(78, ended)),
		b.WriteNote(ctx, format.Load{Sequence: 9, From: 71, To: 79}),
		b.WriteNote(ctx, format.Load{Sequence: 10, From: 80}),
	} {
		if err != nil {
			t.Fatal(err)
		}
	}
	for _, c := range []struct {
		prefix   string
		at, want hlc.Timestamp
	}{
		{"a/", 20, 0}, {"a/", 21, 20}, {"a/x", 39, 20}, {"a", 39, 20}, {"a/", 40, 0},
		{"b/", 25, 0}, {"b/", 49, 30}, {"b/", 50, 0}, {"c/", 35, 0}, {"", 35, 20}, {"", 55, 0},
		{"c/", 65, 60}, {"c/", 75, 0}, {"c/", 85, 80}, {"d/", 74, 72}, {"d/", 75, 0},
	} {
		loads, err := b.UnfinishedLoads(ctx, []byte(c.prefix), c.at)
		if got := append(loads, format.Loading{})[0].Began; got != c.want || err != nil {
			t.Errorf("%q at %d: got %d, %v, want %d", c.prefix, c.at, got, err, c.want)
		}
	}
}

func TestALoadNoteIsEncrypted(t *testing.T) {
	t.Parallel()
	ctx, store := t.Context(), target.NewMemory()
	key, err := agekey.Generate()
	if err != nil {
		t.Fatal(err)
	}
	b, err := format.Init(ctx, store, format.Config{Cluster: 7, Key: key})
	if err != nil {
		t.Fatal(err)
	}
	note := format.Load{Sequence: 1, From: 10}
	err = b.WriteLoad(ctx, note, format.LoadList{Loads: []format.Loading{{Prefix: []byte("a/")}}})
	if data, _ := store.Get(ctx, note.String(), 1<<20); err != nil || bytes.Contains(data, []byte("prefix")) {
		t.Errorf("stored %q: %v", data, err)
	}
	if loads, err := b.UnfinishedLoads(ctx, []byte("b/"), 20); loads != nil || err != nil {
		t.Errorf("the note is not read back: %v, %v", loads, err)
	}
}
