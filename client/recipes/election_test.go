package recipes_test

import (
	"errors"
	"fmt"
	"testing"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/client/clienttest"
	"github.com/flotilla-kv/flotilla/client/recipes"
)

func TestLeadersAreSeenInTheirOrder(t *testing.T) {
	t.Parallel()
	s := clienttest.Start(t, 3)
	watcher := recipes.NewElection(open(t, s), []byte("boss"))
	if _, err := watcher.Leader(t.Context()); !errors.Is(err, client.ErrNotFound) {
		t.Fatalf("before the first election there is a leader: %v", err)
	}
	seen := make(chan recipes.Leader)
	go func() {
		for leader, err := range watcher.Observe(t.Context()) {
			if t.Context().Err() != nil {
				return
			}
			if err != nil {
				t.Error(err)
			}
			seen <- leader
		}
	}()
	var last int64
	for i := range 4 {
		p := start(t, s)
		value := fmt.Appendf(nil, "10.0.0.%d", i)
		lead, err := recipes.NewElection(p.Client, []byte("boss")).Campaign(t.Context(), p.Session, value)
		must(t, err)
		if got := <-seen; string(got.Value) != string(value) || got.Term != lead.Term() ||
			got.Term <= last {
			t.Errorf("%s leads in term %d, but candidate %s has term %d", got.Value, got.Term, value,
				lead.Term())
		}
		last = lead.Term()
		now, err := watcher.Leader(t.Context())
		if err != nil || now.Term != lead.Term() {
			t.Errorf("got %v, %v, want term %d", now, err, lead.Term())
		}
		if i%2 == 0 {
			must(t, p.End(t.Context()))
		} else {
			must(t, lead.Resign(t.Context()))
		}
	}
	if _, err := watcher.Leader(t.Context()); !errors.Is(err, client.ErrNotFound) {
		t.Errorf("after the last resignation there is a leader: %v", err)
	}
}

func TestElectionIgnoresOthersWithSharedPrefix(t *testing.T) {
	t.Parallel()
	p := start(t, clienttest.Start(t, 3))
	for _, name := range []string{"plant/line", "plant/line/0", "plant/line/007", "plant/line/3"} {
		_, err := recipes.NewElection(p.Client, []byte(name)).Campaign(t.Context(), p.Session, nil)
		must(t, err)
		_, err = recipes.NewElection(p.Client, []byte("plant")).Leader(t.Context())
		if !errors.Is(err, client.ErrNotFound) {
			t.Errorf("alongside %s: %v", name, err)
		}
	}
}
