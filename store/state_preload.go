package store

import (
	"encoding/binary"
	"errors"
	"fmt"
	"sync"

	"github.com/cockroachdb/pebble/v2"
	"google.golang.org/protobuf/proto"

	"github.com/flotilla-kv/flotilla/internal/dormant"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/metapb"
	"github.com/flotilla-kv/flotilla/store/keys"
)

// At startup a node reads all range-ID records in one ordered scan, since a range's descriptor,
// applied state, hard state and truncated state are adjacent. Reading them separately would cost an
// iterator and five seeks per replica, which would dominate startup with tens of thousands of
// replicas.

// Stored holds one range's records, as loaded at startup.
type Stored struct {
	Range ids.RangeID
	// Tombstone is the lowest replica ID allowed on this node, or 0 if there is no tombstone.
	Tombstone ids.ReplicaID
	// Divergence is the evidence that the range has lost committed entries, or nil.
	Divergence *metapb.Contest
	// Replica is nil if there is no initialized replica: only a tombstone, or the Raft state of a
	// replica that is waiting for its snapshot.
	Replica *ReplicaState
	// Mark is the mark of a dormant replica. Replica is then nil, and the log is not cached.
	Mark dormant.Mark
	// Retained describes the entries in a dormant replica's log; see Log.Release.
	Retained Retained
}

// Preload scans the store once and calls the callback for every range with stored records, in range
// ID order. It caches the logs of initialized replicas, so that Log.Group need not read them again.
// If the callback fails, Preload stops and returns its error.
//
// Call it once, before anything else uses the store's ranges. If a range's records later change
// other than through its GroupLog (DestroyReplica, InitialGroup, Install), its cached log is
// dropped.
func (s *Store) Preload(each func(Stored) error) (err error) {
	it, err := s.iterator(keys.AllRanges())
	if err != nil {
		return err
	}
	defer func() {
		if err = errors.Join(err, it.Close()); err != nil {
			err = fmt.Errorf("load the ranges of store %q: %w", s.o.Dir, err)
		}
	}()
	var p preload
	for ok := it.First(); ok; {
		r, _, valid := keys.DecodeRange(it.Key())
		if !valid {
			return fmt.Errorf("key %x is malformed", it.Key())
		}
		p = preload{id: r, descriptor: p.descriptor[:0], applied: p.applied[:0]}
		if err := p.readReplica(it); err != nil {
			return fmt.Errorf("%v: %w", r, err)
		}
		if p.mark != "" {
			p.retained = s.releaseReplayed(r)
			for _, here := p.here(it); here; _, here = p.here(it) {
				it.Next() // a few steps are cheaper than a seek
			}
		} else if p.g = (&GroupLog{s: s, id: r}); p.readLog(it) == nil && p.replica != nil {
			// An unreadable log is not cached. Group reads it again and returns the error, so only
			// that group is affected.
			s.preloaded.put(p.g)
		}
		stored := Stored{r, p.tombstone, p.divergence, p.replica, p.mark, p.retained}
		if err := each(stored); err != nil {
			return err
		}
		ok = p.next(it)
	}
	return it.Error()
}

// preload collects the records of one range.
type preload struct {
	id ids.RangeID
	// These records are decoded only if no mark follows them.
	descriptor, applied []byte

	mark       dormant.Mark
	retained   Retained
	tombstone  ids.ReplicaID
	divergence *metapb.Contest
	replica    *ReplicaState
	g          *GroupLog
}

// here returns the sub-byte of the iterator's current key, and whether the key belongs to this
// range.
func (p *preload) here(it *pebble.Iterator) (sub byte, ok bool) {
	if !it.Valid() {
		return 0, false
	}
	r, sub, ok := keys.DecodeRange(it.Key())
	return sub, ok && r == p.id
}

// next moves the iterator to the next range from anywhere in this one.
func (p *preload) next(it *pebble.Iterator) bool {
	if _, here := p.here(it); here || !it.Valid() && it.Error() != nil {
		return it.SeekGE(keys.Range(p.id, keys.RangeOwnEnd))
	}
	return it.Valid()
}

// readReplica reads the records that precede the Raft state.
func (p *preload) readReplica(it *pebble.Iterator) error {
	for sub, ok := p.here(it); ok && sub < keys.RangeHardState; sub, ok = p.here(it) {
		v, err := it.ValueAndErr()
		if err != nil {
			return err
		}
		if err := p.take(sub, v); err != nil {
			return err
		}
		it.Next()
	}
	if err := it.Error(); err != nil {
		return err
	}
	if p.mark != "" && !p.isRemoved() && p.divergence == nil || len(p.descriptor) == 0 {
		return nil
	}
	return p.decode()
}

// isRemoved reports whether the tombstone covers the replica, whose deletion was then interrupted.
func (p *preload) isRemoved() bool {
	self, _ := binary.Uvarint(p.descriptor)
	return ids.ReplicaID(self) < p.tombstone
}

// decode decodes the records of a replica that must be loaded.
func (p *preload) decode() (err error) {
	p.mark = ""
	if p.replica, err = decodeDescriptor(p.descriptor); err != nil {
		return err
	}
	if len(p.applied) == 0 {
		return fmt.Errorf("descriptor has no applied state")
	}
	return p.replica.takeApplied(p.applied)
}

// readLog reads the Raft state and attaches the entries found in the journal.
func (p *preload) readLog(it *pebble.Iterator) error {
	var trunc entryID
	for sub, ok := p.here(it); ok; sub, ok = p.here(it) {
		v, err := it.ValueAndErr()
		switch {
		case err != nil:
		case sub == keys.RangeHardState:
			p.g.hs, err = decodeHardState(v)
		case sub == keys.RangeTruncated:
			trunc, err = decodeEntryID(v)
		}
		if err != nil {
			return err
		}
		it.Next()
	}
	if err := it.Error(); err != nil || p.replica == nil {
		return err
	}
	return p.g.finish(trunc, p.replica.Applied)
}

func (p *preload) take(sub byte, v []byte) (err error) {
	switch sub {
	case keys.RangeTombstone:
		p.tombstone, err = decodeTombstone(v)
	case keys.RangeDescriptor:
		if p.descriptor = append(p.descriptor, v...); len(v) == 0 {
			err = fmt.Errorf("descriptor record is damaged")
		}
	case keys.RangeApplied:
		p.applied = append(p.applied, v...)
	case keys.RangeMark:
		if p.mark, err = dormant.Parse(v); err == nil && p.mark.Header().Range != p.id {
			err = fmt.Errorf("its mark belongs to %v", p.mark.Header().Range)
		}
	case keys.RangeDivergence:
		p.divergence = new(metapb.Contest)
		if err = proto.Unmarshal(v, p.divergence); err != nil {
			err = fmt.Errorf("divergence record is damaged: %w", err)
		}
	}
	return err
}

func decodeTombstone(v []byte) (ids.ReplicaID, error) {
	n, w := binary.Uvarint(v)
	if w <= 0 {
		return 0, fmt.Errorf("tombstone is damaged")
	}
	return ids.ReplicaID(n), nil
}

func decodeDescriptor(v []byte) (*ReplicaState, error) {
	self, n := binary.Uvarint(v)
	if n <= 0 {
		return nil, fmt.Errorf("descriptor record is damaged")
	}
	rs := &ReplicaState{Descriptor: new(metapb.RangeDescriptor), Replica: ids.ReplicaID(self)}
	if err := proto.Unmarshal(v[n:], rs.Descriptor); err != nil {
		return nil, fmt.Errorf("descriptor record is damaged: %w", err)
	}
	return rs, nil
}

func (rs *ReplicaState) takeApplied(v []byte) error {
	rs.Applied = new(metapb.AppliedState)
	if err := proto.Unmarshal(v, rs.Applied); err != nil {
		return fmt.Errorf("applied state is damaged: %w", err)
	}
	return nil
}

// preloaded holds the logs that Preload has read and no group has claimed yet.
type preloaded struct {
	mu   sync.Mutex
	logs map[ids.RangeID]*GroupLog
}

func (p *preloaded) put(g *GroupLog) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.logs == nil {
		p.logs = make(map[ids.RangeID]*GroupLog)
	}
	p.logs[g.id] = g
}

// take removes and returns a preloaded log, or nil.
func (p *preloaded) take(r ids.RangeID) *GroupLog {
	p.mu.Lock()
	defer p.mu.Unlock()
	g := p.logs[r]
	delete(p.logs, r)
	if len(p.logs) == 0 {
		p.logs = nil // release the map's memory
	}
	return g
}
