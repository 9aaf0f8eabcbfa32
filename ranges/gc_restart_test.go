package ranges

import (
	"fmt"
	"math/rand/v2"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

func withShortGCWindow(c *Config) { c.GCWindow = time.Minute }

// collectDeletedValues leaves mostly collected data in the tables of r2's leader.
func (w *world) collectDeletedValues() *node {
	n, value := w.leader(2), make([]byte, 128<<10)
	_, _ = rand.NewChaCha8([32]byte{}).Read(value)
	for i := range 24 {
		k := fmt.Sprintf("k%02d", i)
		if n.put(k, string(value)); i%4 != 0 {
			n.do(&kv.Request{Verb: kv.VerbDelete, Key: key(k), Identity: n.identity()})
		}
	}
	must(w.t, n.store.Flush())
	w.maintain(150)
	return n
}

// wantSpaceReclaimedAfterRestart restarts the node.
func (n *node) wantSpaceReclaimedAfterRestart(t *testing.T) {
	must(t, n.store.Flush())
	n.crash()
	n.restart()
	reclaim := func() int64 {
		for range 5 {
			must(t, n.store.Reclaim(t.Context()))
		}
		size, err := n.store.State().TableBytes(key(""), key("z"))
		must(t, err)
		return size
	}
	before := reclaim()
	must(t, n.table.FindEmptied(t.Context()))
	if after := reclaim(); after > before/3 {
		t.Errorf("%d of %d bytes are left", after, before)
	}
}

func TestARestartDoesNotForgetSpaceToReclaim(t *testing.T) {
	t.Parallel()
	oneNode(t, withShortGCWindow).collectDeletedValues().wantSpaceReclaimedAfterRestart(t)
}

// The search examines each range's statistics, and an overwritten range takes the longest path.
func TestARestartFindsSpaceToReclaimAmongDormantRanges(t *testing.T) {
	t.Parallel()
	w := withLimits(t, withShortGCWindow)
	_, right := w.split(2, "m")
	overwritten := ids.RangeID(right.GetRangeId())
	n := w.collectDeletedValues()
	for range 5 {
		w.leader(overwritten).put("x", "a value")
	}
	w.sleep(2)
	w.sleep(overwritten)
	n.wantSpaceReclaimedAfterRestart(t)
}
