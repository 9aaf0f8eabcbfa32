// Package targettest checks that an implementation of target.Target keeps the interface's promises.
package targettest

import (
	"context"
	"errors"
	"slices"
	"strings"
	"testing"

	"github.com/flotilla-kv/flotilla/backup/target"
)

// Names returns the names in a listing.
func Names(t testing.TB, store target.Target, prefix, after string) (names []string) {
	t.Helper()
	for e, err := range store.List(t.Context(), prefix, after) {
		if err != nil {
			t.Fatalf("list %q after %q: %v", prefix, after, err)
		}
		names = append(names, e.Name)
	}
	return names
}

// Run tests an empty target.
func Run(t *testing.T, store target.Target) {
	t.Helper()
	ctx := t.Context()
	// In byte order, which differs from that of a naive walk: '-' and '.' precede '/'.
	names := []string{"a.json", "b-1/x", "b/log/1-a", "b/log/1-b", "b/log/2", "b/part/1", "b0", "c/x"}
	for _, name := range names {
		if err := store.Put(ctx, name, []byte("old")); err != nil {
			t.Fatal(err)
		}
		if err := store.Put(ctx, name, []byte(name)); err != nil {
			t.Fatal(err)
		}
	}
	checkListings(t, store, names)
	if data, err := store.Get(ctx, "b/log/2", 7); err != nil || string(data) != "b/log/2" {
		t.Errorf("got %q: %v", data, err)
	}
	if _, err := store.Get(ctx, "b/log/2", 6); !errors.Is(err, target.ErrTooLarge) {
		t.Errorf("beyond the limit: %v", err)
	}
	for _, name := range []string{"b/log/2", "b/log/2", "never/existed"} {
		if err := store.Delete(ctx, name); err != nil {
			t.Errorf("delete %s: %v", name, err)
		}
		if _, err := store.Get(ctx, name, 100); !errors.Is(err, target.ErrNotFound) {
			t.Errorf("get %s after its deletion: %v", name, err)
		}
	}
	for _, name := range []string{"", "../x", "b/../c/x", "/b0", "b//x", "b/", ".tmp/x", "x\x1b[2J"} {
		_, err := store.Get(ctx, name, 100)
		if err == nil || store.Put(ctx, name, nil) == nil || store.Delete(ctx, name) == nil {
			t.Errorf("the name %q was accepted", name)
		}
	}
}

func checkListings(t *testing.T, store target.Target, names []string) {
	t.Helper()
	for _, prefix := range []string{"", "b/", "b/log/", "a.json", "d/"} {
		for _, after := range []string{"", "a.json", "b/log/1-a", "b/log/1.", "b0", "z"} {
			want := slices.DeleteFunc(slices.Clone(names), func(name string) bool {
				return !strings.HasPrefix(name, prefix) || name <= after
			})
			if got := Names(t, store, prefix, after); !slices.Equal(got, want) {
				t.Errorf("prefix %q after %q: got %q, want %q", prefix, after, got, want)
			}
		}
	}
	for e, err := range store.List(t.Context(), "b/log/", "") {
		if err != nil || e.Size != int64(len(e.Name)) {
			t.Errorf("the first entry is %+v: %v", e, err)
		}
		break // a listing must tolerate this
	}
	cancelled, cancel := context.WithCancel(t.Context())
	cancel()
	var last error
	for _, last = range store.List(cancelled, "", "") {
	}
	if !errors.Is(last, context.Canceled) {
		t.Errorf("a cancelled listing ended with %v", last)
	}
}
