package ranges

import (
	"math"
	"strconv"
	"testing"

	"github.com/flotilla-kv/flotilla/proto/kv"
)

// An overflow reports the counter's value, so it must not rest on an addition that may yet be lost.
func TestAnOverflowWaitsForTheAdditionsInFlight(t *testing.T) {
	t.Parallel()
	w := threeNodes(t, nil)
	w.lease = leased
	l := w.leader(2)
	add := func(delta int64) *call {
		return l.start(&kv.Request{
			Verb: kv.VerbAdd, Key: key("n"), Value: strconv.AppendInt(nil, delta, 10), Identity: l.identity(),
		})
	}
	add(1)
	w.runUntilIdle()
	l.holdSyncs = true
	first, second := add(math.MaxInt64-1), add(1)
	w.runUntilIdle()
	if first.count != 0 || second.count != 0 {
		t.Fatalf("before the first addition is applied, the responses are %+v and %+v", first.resp, second.resp)
	}
	l.holdSyncs = false
	w.runUntilIdle()
	wantCode(t, first.resp, kv.CodeOK)
	wantCode(t, second.resp, kv.CodeConflict)
	if string(second.resp.Value) != string(first.resp.Value) {
		t.Errorf("the overflow reports %s, want %s", second.resp.Value, first.resp.Value)
	}
}
