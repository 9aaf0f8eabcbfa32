package interval

import (
	"bytes"
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"
)

func TestContainingAgreesWithAList(t *testing.T) {
	t.Parallel()
	random := rand.New(rand.NewPCG(1, 2))
	draw := func() (key []byte) {
		for range random.IntN(4) {
			key = append(key, "\x00ab\xff"[random.IntN(4)])
		}
		return key
	}
	var x Index[int]
	var list []*Entry[int]
	for i := range 3000 {
		if list = append(list, x.Add(draw(), draw(), i)); len(list) > 60 {
			at := random.IntN(len(list))
			x.Remove(list[at])
			x.Remove(list[at])
			list = slices.Delete(list, at, at+1)
		}
		slices.SortStableFunc(list, func(a, b *Entry[int]) int { return bytes.Compare(a.start, b.start) })
		keys := [][]byte{draw(), draw(), draw()}[:random.IntN(4)]
		slices.SortFunc(keys, bytes.Compare)
		var got, want []int
		x.Containing(keys, func(n int) { got = append(got, n) })
		for _, e := range list {
			if slices.ContainsFunc(keys, func(k []byte) bool {
				return string(e.start) <= string(k) && (len(e.end) == 0 || string(k) < string(e.end))
			}) {
				want = append(want, e.value)
			}
		}
		all := 0
		if x.All(func(int) { all++ }); !slices.Equal(got, want) || x.Len() != len(list) || all != len(list) {
			t.Fatalf("%q: got %v of %d, want %v of %d", keys, got, all, want, len(list))
		}
	}
}

func TestSpansInOrderKeepTheTreeShallow(t *testing.T) {
	t.Parallel()
	var x Index[int]
	for i := range 1 << 15 {
		x.Add(fmt.Appendf(nil, "%06d/", i), fmt.Appendf(nil, "%06d0", i), i)
	}
	var depth func(*Entry[int]) int
	depth = func(n *Entry[int]) int {
		if n == nil {
			return 0
		}
		return 1 + max(depth(n.left), depth(n.right))
	}
	if d := depth(x.root); d > 4*15 {
		t.Errorf("the depth is %d", d)
	}
}
