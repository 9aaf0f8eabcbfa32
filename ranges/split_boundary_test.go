package ranges

import (
	"fmt"
	"strings"
	"testing"

	"github.com/flotilla-kv/flotilla/ranges/splitkey"
)

// A user who may only write sees the boundaries, so they must not be the names of keys.
func TestAnAutomaticBoundaryNamesNoKey(t *testing.T) {
	t.Parallel()
	// Neighbors share a secret, so the shortest separator at the exact middle would show it.
	name := func(i int) string { return fmt.Sprintf("in/%02d-secret/%d", (i+2)/4, i) }
	n := threeNodes(t, nil).leader(2)
	sampler := splitkey.New(1, 1)
	for i := range 200 {
		n.put(name(i), "value")
	}
	for i := range 1000 {
		sampler.Record(key(name(i*37%50*4)), nil, 1)
	}
	r := n.ranges()[0]
	d := r.descriptor()
	bySize, err := middleKey(r.table.cfg.Store.State().DB(), d.GetStart(), d.GetEnd(), r.state.Load().size())
	byLoad := sampler.Choose(d.Holds, false).Key
	for _, at := range []string{string(bySize), string(byLoad)} {
		if err != nil || strings.Contains(at, "-") || at < string(key("in/18")) || at > string(key("in/32")) {
			t.Errorf("split at %q: %v", at, err)
		}
	}
}
