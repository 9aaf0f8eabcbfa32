package loadtest

import (
	"context"
	"slices"
	"sync"
	"testing"
)

// countingStore counts how often each key is written or added to.
type countingStore struct {
	*fakeStore
	mu           sync.Mutex
	writes, sums map[string]int
}

func (s *countingStore) CommitCounted(_ context.Context, t *CountedTxn, attempted func()) error {
	attempted()
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, key := range t.Keys {
		s.writes[string(key)]++
	}
	for _, key := range t.Counters {
		s.sums[string(key)]++
	}
	return nil
}

func TestObjectsShareOnlyTheirCountersWhichAreInDifferentRanges(t *testing.T) {
	t.Parallel()
	s := &countingStore{fakeStore: &fakeStore{}, writes: map[string]int{}, sums: map[string]int{}}
	c := testConfig(t, ObjectsWorkload)
	c.Duration, c.Operations, c.Txns.Counters = 0, 20, 2
	if _, err := Run(t.Context(), c, s, &silent{}); err != nil {
		t.Fatal(err)
	}
	middle, counters := string(SplitKeys(c.KeyPrefix, 2)[0]), c.counterKeys()
	sums := []int{s.sums[string(counters[0])], s.sums[string(counters[1])]}
	if len(s.writes) != 40 || !slices.Equal(sums, []int{20, 20}) {
		t.Errorf("20 transactions wrote %d keys, and added %v", len(s.writes), s.sums)
	}
	if string(counters[0]) >= middle || string(counters[1]) < middle {
		t.Errorf("the split key %q does not separate %q", middle, counters)
	}
}
