package loadtest

import (
	"context"
	"sync"
	"testing"
)

// rowStore returns lacking fewer rows than requested, and records the keys that it is sent.
type rowStore struct {
	*fakeStore
	lacking int
	keys    sync.Map
}

func (s *rowStore) Scan(_ context.Context, _ []byte, limit int) (int, error) {
	return limit - s.lacking, nil
}

func (s *rowStore) GetAll(_ context.Context, keys [][]byte) (int, error) {
	distinct := map[string]bool{}
	for _, key := range keys {
		distinct[string(key)] = true
	}
	return len(distinct) - s.lacking, nil
}

func (s *rowStore) PutAll(_ context.Context, keys, _ [][]byte) error {
	for _, key := range keys {
		s.keys.Store(string(key), true)
	}
	return nil
}

func runRows(t *testing.T, workload string, s *rowStore) OperationResult {
	t.Helper()
	c := testConfig(t, workload)
	c.Duration, c.Operations, s.fakeStore = 0, 20, &fakeStore{}
	result, err := Run(t.Context(), c, s, &silent{})
	if err != nil {
		t.Fatal(err)
	}
	return result.Total
}

func TestAReadThatLacksARowCountsAsMissing(t *testing.T) {
	t.Parallel()
	for _, workload := range []string{MultiGetWorkload, ScanWorkload} {
		for lacking := range 2 {
			got := runRows(t, workload, &rowStore{lacking: lacking})
			if got.Count != 20 || got.Missing != int64(20*lacking) {
				t.Errorf("%s without %d rows: %+v", workload, lacking, got)
			}
		}
	}
}

func TestInsertsNeverRepeatAKey(t *testing.T) {
	t.Parallel()
	s, keys := &rowStore{}, 0
	runRows(t, InsertWorkload, s)
	for range s.keys.Range {
		keys++
	}
	if keys != 20*insertRows {
		t.Errorf("20 inserts wrote %d distinct keys", keys)
	}
}
