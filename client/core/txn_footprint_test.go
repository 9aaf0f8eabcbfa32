package core

import (
	"bytes"
	"math/rand/v2"
	"testing"

	"github.com/flotilla-kv/flotilla/proto/kv"
)

// A transaction of any size must be able to reserve its whole footprint, or it could starve.
func TestFootprintCoversAllKeys(t *testing.T) {
	t.Parallel()
	r := rand.New(rand.NewPCG(1, 1))
	random := func() []byte {
		key := []byte{kv.UserPrefix}
		for range 1 + r.IntN(4) {
			key = append(key, byte(r.IntN(256)))
		}
		return key
	}
	for range 300 {
		c := &Commit{}
		for range r.IntN(600) {
			c.Writes = append(c.Writes, kv.Op{Key: random()})
		}
		for range 1 + r.IntN(600) {
			read := kv.Check{Key: random()}
			if r.IntN(20) == 0 {
				read.End = append(bytes.Clone(read.Key), 5)
			}
			c.Reads = append(c.Reads, read)
		}
		places := c.Footprint()
		if len(places) == 0 || len(places) > maxReservedSpans {
			t.Fatalf("%d reservations for %d writes and %d reads", len(places), len(c.Writes), len(c.Reads))
		}
		for i := range places[1:] {
			if bytes.Compare(EndOf(places[i]), places[i+1].Key) > 0 {
				t.Fatalf("%q and %q overlap, or are not in order", places[i], places[i+1])
			}
		}
		covered := func(c kv.Check) bool {
			for _, p := range places {
				if bytes.Compare(p.Key, c.Key) <= 0 && bytes.Compare(EndOf(c), EndOf(p)) <= 0 {
					return true
				}
			}
			return false
		}
		for _, w := range c.Writes {
			if !covered(kv.Check{Key: w.Key}) {
				t.Fatalf("%q is not covered by any reservation", w.Key)
			}
		}
		for _, read := range c.Reads {
			if !covered(read) {
				t.Fatalf("%q is not covered by any reservation", read)
			}
		}
	}
}
