package loadtest

import (
	"strings"
	"testing"

	"github.com/flotilla-kv/flotilla/client"
)

// liveStore is a correct store behind a LiveChecker.
type liveStore struct {
	*LiveChecker
	values map[string][]byte
}

func newLiveStore() *liveStore {
	s := &liveStore{values: map[string][]byte{}}
	s.LiveChecker = NewLiveChecker("k/", func(key []byte) { delete(s.values, string(key)) })
	return s
}

func (s *liveStore) put(key, value []byte) error {
	s.values[string(key)] = value
	return nil
}

func (s *liveStore) get(key []byte) ([]byte, error) { return s.values[string(key)], nil }

func (s *liveStore) run(histories int) {
	for range histories * liveHistoryOps / 2 {
		_ = s.Write("put", s.put)
		s.Read("get", s.get)
	}
}

func TestLiveCheckerRetiresWhatItHasChecked(t *testing.T) {
	s := newLiveStore()
	if v := s.Verdict(); v.Verdict != NoVerdict {
		t.Errorf("before any operation: %+v", v)
	}
	s.run(100)
	if v := s.Verdict(); v.Verdict != Linearizable || v.Operations != 100*liveHistoryOps {
		t.Errorf("a correct store: %+v", v)
	}
	if len(s.values) != 0 || len(s.current.ops) != 0 {
		t.Errorf("%d keys and %d operations are left", len(s.values), len(s.current.ops))
	}
}

func TestStaleReadTurnsLiveVerdict(t *testing.T) {
	s := newLiveStore()
	s.run(2)
	var stale []byte
	_ = s.Write("put", func(key, value []byte) error { stale = value; return s.put(key, value) })
	_ = s.Write("put", s.put)
	s.Read("get from the old leader", func([]byte) ([]byte, error) { return stale, nil })
	s.run(3) // later valid histories must not clear the verdict
	v := s.Verdict()
	if v.Verdict != NotLinearizable || len(v.Wrong) == 0 {
		t.Fatalf("after a stale read: %+v", v)
	}
	if all := strings.Join(v.Wrong, "\n"); !strings.Contains(all, "get from the old leader") {
		t.Errorf("the counterexample lacks the stale read:\n%s", all)
	}
}

func TestLiveCheckerTellsUnknownFromRefusedWrites(t *testing.T) {
	for failure, want := range map[error]string{
		client.ErrUnknownOutcome: Linearizable, client.ErrUnavailable: NotLinearizable,
	} {
		s := newLiveStore()
		var late func()
		_ = s.Write("put", func(key, value []byte) error {
			late = func() { _ = s.put(key, value) }
			return failure
		})
		s.Read("get", s.get)
		late()
		s.Read("get", s.get)
		s.run(1)
		if v := s.Verdict(); v.Verdict != want {
			t.Errorf("a write that applies after %q: %+v, want %s", failure, v, want)
		}
	}
}

func TestLiveCheckerWaitsForOperationsInFlight(t *testing.T) {
	s := newLiveStore()
	_ = s.Write("slow put", func(key, value []byte) error {
		_ = s.put(key, value)
		s.Read("get", s.get) // sees a write that the history does not contain yet
		s.run(1)
		return nil
	})
	if v := s.Verdict(); v.Verdict != Linearizable {
		t.Errorf("%+v", v)
	}
}
