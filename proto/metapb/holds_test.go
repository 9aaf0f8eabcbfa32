package metapb

import (
	"bytes"
	"math/rand/v2"
	"slices"
	"testing"
)

// However keys are cut and holds are joined, each span stays held at its timestamp or below.
func TestScanHoldsCoverWhatWasAdded(t *testing.T) {
	t.Parallel()
	rng := rand.New(rand.NewPCG(1, 2))
	draw := func() (key []byte) {
		for range 1 + rng.IntN(3) {
			key = append(key, bytes.Repeat([]byte{"ab\xff"[rng.IntN(3)]}, 1+rng.IntN(2)*maxHoldKeyBytes)...)
		}
		return key
	}
	for range 200 {
		var list, added []*ScanHold
		for range 8 {
			h := &ScanHold{Start: draw(), Timestamp: 1 + rng.Uint64N(9)}
			h.End = slices.Concat(h.Start, draw())
			added = append(added, h)
			list = AddScanHold(list, NewScanHold(h.Start, h.End, h.Timestamp), 3)
		}
		for _, h := range added {
			if len(list) > 3 || !slices.ContainsFunc(list, func(o *ScanHold) bool {
				return o.Timestamp <= h.Timestamp && bytes.Compare(o.Start, h.Start) <= 0 &&
					(len(o.End) == 0 || bytes.Compare(h.End, o.End) <= 0)
			}) {
				t.Fatalf("%v does not cover %v", list, h)
			}
		}
	}
}
