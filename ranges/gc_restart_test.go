package ranges

import (
	"fmt"
	"math/rand/v2"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/proto/kv"
)

func TestARestartDoesNotForgetSpaceToReclaim(t *testing.T) {
	t.Parallel()
	w := oneNode(t, func(c *Config) { c.GCWindow = time.Minute })
	n, value := w.nodes[1], make([]byte, 128<<10)
	_, _ = rand.NewChaCha8([32]byte{}).Read(value)
	for i := range 24 {
		k := fmt.Sprintf("k%02d", i)
		if n.put(k, string(value)); i%4 != 0 {
			n.do(&kv.Request{Verb: kv.VerbDelete, Key: key(k), Identity: n.identity()})
		}
	}
	must(t, n.store.Flush())
	w.maintain(150)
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
