package procedure

import (
	"math/rand/v2"
	"testing"
)

func TestRowMapMatchesAMap(t *testing.T) {
	t.Parallel()
	rng := rand.New(rand.NewPCG(1, 2))
	for keys := 1; keys < 3*fewRows; keys++ {
		var m RowMap[int]
		model := map[byte]int{}
		for step := range 100 {
			k := byte(rng.IntN(keys))
			want, exists := model[k]
			if got, found := m.Get([]byte{k}); got != want || found != exists {
				t.Fatalf("%d keys, step %d: got %d, %v, want %d, %v", keys, step, got, found, want, exists)
			}
			m.Set([]byte{k}, step)
			model[k] = step
		}
	}
}
