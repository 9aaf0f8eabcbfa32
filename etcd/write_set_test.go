package etcd

import (
	"math/rand/v2"
	"testing"
)

func TestWriteSetRejectsExactlyTheDeletedKeys(t *testing.T) {
	t.Parallel()
	const keys = 20
	rnd := rand.New(rand.NewPCG(1, 2))
	for round := range 1000 {
		w, deleted := writeSet{puts: map[string]bool{}}, [keys]bool{}
		for range rnd.IntN(8) {
			start, end := rnd.Int32N(keys), rnd.Int32N(keys)
			w.delete(string(start), string(end))
			for k := start; k < end; k++ {
				deleted[k] = true
			}
		}
		for k, want := range deleted {
			if err := w.put(string(rune(k))); (err != nil) != want {
				t.Fatalf("round %d, key %d: deleted is %v, but the put returns %v", round, k, want, err)
			}
		}
	}
}
