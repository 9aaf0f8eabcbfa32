package loadtest

import (
	"encoding/binary"
	"slices"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/internal/ids"
)

func TestOnlyRangesThatWereSplitMergedOrReplacedAreMarkedAsChanged(t *testing.T) {
	key := func(i int) []byte { return binary.BigEndian.AppendUint32(nil, uint32(2*i)) }
	var atStart []Range
	for i := range 100_000 {
		atStart = append(atStart, Range{ID: ids.RangeID(i + 1), Start: key(i), End: key(i + 1)})
	}
	atEnd := slices.Clone(atStart)
	atEnd[10].End = append(key(10), 0)
	atEnd = append(atEnd, Range{ID: 200_000, Start: atEnd[10].End, End: key(11)})
	atEnd[20].ID = 200_001
	atEnd[30].End = key(32)
	atEnd = slices.Delete(atEnd, 31, 32)

	var changed []ids.RangeID
	for _, r := range newGaps(0, atStart).rangeResults(time.Second, atEnd) {
		if r.Changed {
			changed = append(changed, r.Range)
		}
	}
	if want := []ids.RangeID{11, 21, 31, 32}; !slices.Equal(changed, want) {
		t.Errorf("got %v, want %v", changed, want)
	}
}
