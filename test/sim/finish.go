package sim

import (
	"bytes"
	"fmt"
	"slices"
	"strconv"
	"time"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/store/mvcc"
)

// idle reports whether all calls have completed and the cluster has converged.
func (s *Sim) idle() bool {
	for _, w := range s.workers {
		if w.open {
			return false
		}
	}
	return !s.transacting() && (s.queue == nil || s.queue.open == 0) &&
		(s.spans == nil || s.spans.open == 0) && s.converged()
}

func (s *Sim) transacting() bool {
	return slices.ContainsFunc(s.transactors, func(t *transactor) bool { return t.open })
}

func (s *Sim) converged() bool {
	if s.loop.now < s.restAt {
		return false
	}
	s.restAt = s.loop.now + 500*time.Millisecond
	return s.checkConverged() == nil
}

// checkConverged returns an error if replicas differ or are misplaced, or if placement or a recount
// is still pending.
func (s *Sim) checkConverged() error {
	for _, n := range s.machines {
		if !n.alive || n.table == nil {
			return fmt.Errorf("%s is not serving", n)
		}
	}
	if err := s.checker.tiling(); err != nil {
		return err
	}
	s.tiledAt = s.loop.now
	if err := s.checker.exact(); err != nil {
		return err
	}
	if err := s.leftovers(); err != nil {
		return err
	}
	s.exactAt = s.loop.now
	return s.checkPlacement()
}

// followerTimeout is how long replicas may continuously differ after the final scan.
const followerTimeout = 20 * time.Second

// storedVersions returns the number of versions in all replicas.
func (s *Sim) storedVersions() (sum int64) {
	for _, n := range s.machines {
		for _, r := range n.replicas() {
			state, err := n.store.State().Replica(ids.RangeID(r.Descriptor.RangeId))
			if err == nil && state != nil {
				sum += state.Applied.GetStats().GetVersions()
			}
		}
	}
	return sum
}

// scanAll reads all user keys.
func (s *Sim) scanAll() (rows []kv.KeyValue, ok bool) {
	var final *kv.Response
	s.clients[0].scan([]byte{kv.UserPrefix}, userEnd(), s.loop.now+30*time.Second,
		func(r []kv.KeyValue, last *kv.Response) { rows, final = r, last })
	if !s.until(s.loop.now+40*time.Second, func() bool { return final != nil }) {
		return nil, s.failed("the final scan did not complete")
	}
	if final.Code != kv.CodeOK {
		return nil, s.failed("the final scan failed with %s: %s", final.Code, final.Message)
	}
	return rows, true
}

// finish reads everything back and compares it with what was acknowledged.
func (s *Sim) finish() {
	if !s.sessions.finish() || !s.watches.finish() || !s.creators.finish() {
		return
	}
	rows, ok := s.scanAll()
	if !ok {
		return
	}
	// Wait for the followers, which may not have learned of the last commit yet. Placement may
	// have begun another merge since, whose snapshots can be slow, so it has its usual time.
	// Followers also trail for as long as garbage collection proposes its tiny pages.
	done, versions := false, s.storedVersions()
	s.exactAt = s.loop.now
	s.until(s.loop.now+placementTimeout, func() bool {
		done = s.converged()
		if s.loop.now-s.exactAt > followerTimeout {
			if left := s.storedVersions(); left < versions {
				versions, s.exactAt = left, s.loop.now
			}
		}
		return done || s.loop.now-s.exactAt > followerTimeout
	})
	if !done {
		s.fail("replicas do not agree after the final scan: %v", s.checkConverged())
		return
	}
	s.checker.states()
	if !s.dormancy.rest() || !s.quiesce() || !s.dormancy.checkScanLoadsNothing() {
		return
	}
	s.checker.recountAll()
	for _, check := range []func() error{
		s.registers.check, s.txnHistory.check, s.checkAdditions, s.leftovers,
		func() error { return s.checkInserts(rows) },
		func() error { return s.checkCounters(rows) },
		s.checkVersions, s.backups.check,
	} {
		if err := check(); err != nil {
			s.fail("%v", err)
		}
	}
}

// checkInserts verifies that every acknowledged insert exists, and that no other key appeared.
func (s *Sim) checkInserts(rows []kv.KeyValue) error {
	there := map[string]bool{}
	for _, row := range rows {
		if bytes.HasPrefix(row.Key, userKey("s/")) {
			there[string(row.Key)] = true
		}
	}
	known := map[string]bool{}
	for _, w := range s.workers {
		for i := range w.insertsTried {
			key := string(insertKey(w.c.id, i))
			known[key] = true
			if w.insertsDone[i] && !there[key] {
				return fmt.Errorf("acknowledged insert %q is lost", key)
			}
		}
	}
	for key := range there {
		if !known[key] {
			return fmt.Errorf("%q was never inserted", key)
		}
	}
	s.counters["inserts_found"] += len(there)
	return nil
}

// checkCounters verifies that each counter equals its acknowledged increments plus at most those
// with an unknown outcome.
func (s *Sim) checkCounters(rows []kv.KeyValue) error {
	values := map[string]int{}
	for _, row := range rows {
		if bytes.HasPrefix(row.Key, userKey("n/")) {
			values[string(row.Key)], _ = strconv.Atoi(string(row.Value))
		}
	}
	for i, c := range s.counted {
		v := values[string(userKey("n/%d", i))]
		if v < c.sure || v > c.sure+c.unknown {
			return fmt.Errorf("counter %d is %d after %d acknowledged increments and %d with an unknown outcome",
				i, v, c.sure, c.unknown)
		}
		s.counters["increments"] += c.sure
	}
	return nil
}

// checkVersions verifies that each insert has exactly one version, even if it was retried.
func (s *Sim) checkVersions() error {
	for _, n := range s.machines {
		it, err := n.store.State().DB().NewIter(nil)
		if err != nil {
			return err
		}
		var last []byte
		start := mvcc.AppendKey(nil, userKey("s/"), hlc.MaxTimestamp)
		for ok := it.SeekGE(start); ok; ok = it.Next() {
			key, _, versioned := mvcc.DecodeKey(it.Key())
			if !versioned || !bytes.HasPrefix(key, userKey("s/")) {
				break
			}
			if bytes.Equal(key, last) {
				_ = it.Close()
				return fmt.Errorf("%s stores two versions of %q, which was inserted once", n.id, key)
			}
			last = append(last[:0], key...)
		}
		if err := it.Close(); err != nil {
			return err
		}
	}
	return nil
}
