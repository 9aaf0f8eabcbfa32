package store

import "testing"

func TestConcurrentCompactionsFitTheMemory(t *testing.T) {
	t.Parallel()
	for _, c := range []struct {
		cores      int
		blockLoads int64
		want       int
	}{{2, 0, 2}, {32, 0, 8}, {2, 4, 1}, {64, 8, 1}, {64, 16, 2}, {2, 256, 2}, {64, 256, 16}} {
		if got := maxCompactions(c.cores, c.blockLoads); got != c.want {
			t.Errorf("%+v: got %d", c, got)
		}
	}
}
