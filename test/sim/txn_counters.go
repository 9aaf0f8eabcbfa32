package sim

import (
	"fmt"
	"slices"
	"strconv"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/store/mvcc"
)

// counterKeys returns the counters that transactions increment with Tx.Add.
func counterKeys() []string { return []string{"k/5/u", "n/4/u"} }

// checkAdditions verifies that each counter was incremented once by every transaction that added to
// it and whose other writes were stored. It runs after txnHistory.check has found those.
func (s *Sim) checkAdditions() error {
	for _, name := range counterKeys() {
		committed, unknown := 0, 0
		for _, d := range s.txnHistory.ops {
			switch {
			case !slices.Contains(d.adds, name) || d.failed:
			case d.at != 0:
				committed++
			default:
				unknown++ // its versions may have been collected before they were observed
			}
		}
		got, err := s.readCounter(userKey("%s", name))
		if err != nil {
			return fmt.Errorf("read counter %s: %w", name, err)
		}
		if got < committed || got > committed+unknown {
			return fmt.Errorf("counter %s is %d after %d committed additions and %d unknown ones",
				name, got, committed, unknown)
		}
		s.counters["additions_checked"] += got
	}
	return nil
}

// readCounter returns the highest value that a store has for a counter.
func (s *Sim) readCounter(key []byte) (highest int, err error) {
	for _, n := range s.machines {
		if n.store == nil {
			continue
		}
		it, err := mvcc.NewIterator(n.store.State().DB(), key, append(slices.Clone(key), 0))
		if err != nil {
			return 0, err
		}
		v, found, err := it.Get(key, hlc.MaxTimestamp)
		value := 0
		if found {
			value, err = strconv.Atoi(string(v.Value))
		}
		if _ = it.Close(); err != nil {
			return 0, err
		}
		highest = max(highest, value)
	}
	return highest, nil
}
