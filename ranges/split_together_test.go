package ranges

import (
	"fmt"
	"testing"

	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/ranges/splitkey"
)

// Two tenants each add to their own two counters. One split parts the tenants, and both halves then
// stay hot, and whole.
func TestLoadSplitsPartTenantsButNotTheirCounters(t *testing.T) {
	t.Parallel()
	w, n := hotNode(t, func(c *Config) { c.LoadSplitOps = 30 })
	for range 35 {
		w.second(50, func(i int) {
			add := func(counter string) kv.Op {
				return kv.Op{Key: key(fmt.Sprint("t", i%2, "/", counter)), Value: []byte("1"), Add: true}
			}
			wantCode(t, n.do(&kv.Request{
				Verb: kv.VerbAtomic, Identity: n.identity(), Ops: []kv.Op{add("bytes"), add("objects")},
			}), kv.CodeOK)
		})
	}
	if n.table.LoadSplits() != 1 {
		t.Fatalf("%d load splits, want 1", n.table.LoadSplits())
	}
	for _, r := range n.ranges() {
		if got := n.lastReport(r.id).GetHotBecause(); got != splitkey.ReasonTogether {
			t.Errorf("%v is not split because %q", r.id, got)
		}
	}
}
