package api

import (
	"bytes"
	"fmt"
	"reflect"
	"slices"
	"testing"

	"github.com/flotilla-kv/flotilla/client/plumbing"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

func TestARetryTokenKeepsTheAgeOfAWriter(t *testing.T) {
	s := &Server{}
	want := plumbing.Retry{
		Conflicts: 2, Age: 1 << 60, Ticket: 7, Reserved: [][]byte{kv.UserKey(nil, []byte("k"))},
	}
	if got, err := s.decodeRetry(s.encodeRetry(want)); err != nil || !reflect.DeepEqual(got, want) {
		t.Errorf("got %+v (%v), want %+v", got, err, want)
	}
}

func TestAViewTokenIsSmallAndCoversEveryUncoveredSpan(t *testing.T) {
	c := &call{s: &Server{}}
	for _, n := range []int{1, maxUncoveredSpans, maxUncoveredSpans + 1, 1000} {
		p := position{snapshot: 7}
		for i := range n {
			key := kv.UserKey(nil, fmt.Appendf(nil, "%04d%0100d", i, 0))
			p.uncovered = append(p.uncovered, kv.Check{Key: key, End: kv.PrefixEnd(key)})
		}
		text := c.s.encodeUncovered(p)
		got, err := c.decodeUncovered(text, p.snapshot)
		if err != nil || len(text) > 5000 {
			t.Fatalf("the token of %d spans has %d bytes: %v", n, len(text), err)
		}
		for _, span := range p.uncovered {
			if !slices.ContainsFunc(got, func(c kv.Check) bool {
				return bytes.Compare(c.Key, span.Key) <= 0 && bytes.Compare(c.End, span.End) >= 0
			}) {
				t.Fatalf("the token of %d spans lacks %q", n, span.Key)
			}
		}
	}
}
