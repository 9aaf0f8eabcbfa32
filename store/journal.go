package store

import (
	"encoding/binary"
	"errors"
	"sync"
	"sync/atomic"

	"github.com/cockroachdb/pebble/v2"
	"go.etcd.io/raft/v3/raftpb"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/store/keys"
	"github.com/flotilla-kv/flotilla/store/wal"
)

// Every commit is one record in the journal, which is the store's only write-ahead log; Pebble's is
// disabled. Raft log entries exist only in the journal. Engine writes are journaled too, so that
// recovery can replay whatever Pebble had not flushed. Most engine writes come from applied entries
// that the journal already holds, so the record refers to the entry instead of repeating it.
//
// As a result, each user byte is written to disk once per replica, plus once when the memtable is
// flushed, and a crash leaves a prefix of complete commits.
//
// # Which records recovery replays
//
// A commit writes to the journal first and then to the engine. Concurrent commits can reach the two
// in different orders, and Pebble flushes in its own order. So each commit holds one of a few
// slots, and writes that slot's next sequence number to the engine along with its changes. The
// numbers in the tables then show exactly which records of each slot were flushed. (A commit that
// changes only logs takes no number, because no flush would ever contain it.) Commits in different
// slots that touch the same keys never run concurrently, so their records are in commit order.
//
// A memtable may be flushed only after the records of its commits are durable. Otherwise the engine
// could contain a commit that the journal has lost (Store.beforeFlush).
//
// # When a segment is deleted
//
// A segment is deleted once its records, and all records that refer to it, are flushed, and no log
// has a live entry in it (segmentUse).

// journalSlots is the maximum number of concurrent commits; further ones wait. Commits come from
// the Raft workers and few other goroutines.
const journalSlots = 16

// minReferenceBytes is the smallest payload that is journaled as a reference to its entry.
const minReferenceBytes = 64

type journal struct {
	log   atomic.Pointer[wal.Log] // nil until replay is done
	slots [journalSlots]slot
	// Segments below these numbers are closed and flushed, old, and over the budget; see
	// journal_retention.go. Each is 0 unless such a segment has a live entry.
	settled, old, expired atomic.Uint32
	// diskBudget is the size that the disk's free space allows, or 0 if that is unknown.
	diskBudget atomic.Int64
	tight      atomic.Bool // the disk is short of space
	// shrunk is the value of Log.Written when shrinkJournal last rotated the log.
	shrunk atomic.Uint64

	mu   sync.Mutex
	uses map[uint32]*segmentUse
	// minRewriteBytes is the total size that old segments must reach before their entries are
	// rewritten: half a segment, or less when the store is idle.
	minRewriteBytes int64
	// written holds each slot's last journaled sequence number, for segment headers.
	written [journalSlots]uint64
	ingests uint64 // number of the last snapshot ingested as tables

	ingesting       sync.Mutex // serializes ingests
	lastIngestTried uint64     // guarded by ingesting
}

type slot struct {
	mu   sync.Mutex
	last uint64
}

// acquireSlot locks a free slot, waiting if none exists.
func (j *journal) acquireSlot() int {
	for i := range j.slots {
		if j.slots[i].mu.TryLock() {
			return i
		}
	}
	j.slots[0].mu.Lock()
	return 0
}

// Kinds of Raft log changes in a record.
const (
	logAppend  byte = 1 // entries that replace the log's tail from their first index on
	logRewrite byte = 2 // entries copied from a segment that is about to be deleted
	logDrop    byte = 3 // clears the log
	// clears the log if this snapshot ingest, or a later one for the range, succeeded
	logIngest byte = 4
)

// logChange is a Raft log change staged in a batch.
type logChange struct {
	kind    byte
	r       ids.RangeID
	g       *GroupLog
	entries []*raftpb.Entry
	ingest  uint64
}

// reference is a part of an engine batch whose bytes are already in the journal.
type reference struct {
	from, to int // offsets in the encoded batch
	at       wal.Position
}

// freed counts the entries in one segment that a batch makes obsolete.
type freed struct {
	segment uint32
	entries int
	bytes   int64
}

// write appends a batch's record. number is the sequence number of the slot's last commit that
// writes to the engine, including this one.
func (j *journal) write(b *Batch, slot int, number uint64) (n uint64, err error) {
	hint := b.Len()
	for _, r := range b.references {
		hint -= r.to - r.from
	}
	for i := range b.logs {
		for _, e := range b.logs[i].entries {
			hint += len(e.GetData())
		}
	}
	n, err = j.log.Load().Append(hint, func(dst []byte, at wal.Position) []byte {
		e := encoder{buf: dst, base: len(dst), at: at}
		j.mu.Lock()
		defer j.mu.Unlock()
		e.buf = append(e.buf, byte(slot))
		e.number(number)
		e.number(j.ingests)
		e.number(uint64(len(b.logs)))
		for i := range b.logs {
			e.change(&b.logs[i], j)
		}
		e.number(uint64(b.b.Count()))
		e.engine(b)
		j.use(at.Segment).needed[slot] = number
		for _, r := range b.references {
			j.use(r.at.Segment).needed[slot] = number
		}
		j.written[slot] = number
		return e.buf
	})
	if err != nil {
		return 0, err
	}
	j.free(b.freed, n)
	return n, nil
}

// free subtracts obsolete entries from their segments' usage. Those segments cannot be deleted
// until record n, which made the entries obsolete, is durable.
func (j *journal) free(list []freed, n uint64) {
	if len(list) == 0 {
		return
	}
	j.mu.Lock()
	defer j.mu.Unlock()
	for _, f := range list {
		u := j.use(f.segment)
		u.entries -= f.entries
		u.bytes -= f.bytes
		u.freed = max(u.freed, n)
	}
}

// freeAll is like free, for entries made obsolete by a change that is already durable.
func (j *journal) freeAll(places []entryLoc) {
	list := make([]freed, 0, len(places))
	for _, p := range places {
		list = append(list, freed{p.Segment, 1, int64(p.size)})
	}
	j.free(list, 0)
}

// segmentHeader returns the header of a new segment: each slot's last sequence number.
func (j *journal) segmentHeader() []byte {
	j.mu.Lock()
	defer j.mu.Unlock()
	var b []byte
	for _, n := range j.written {
		b = binary.AppendUvarint(b, n)
	}
	return b
}

func slotKey(slot int) []byte { return keys.Node(keys.NodeSlot, byte(slot)) }

// flushed returns each slot's last flushed sequence number, and the number of the last ingested
// snapshot.
func (s *Store) flushed() (slots [journalSlots]uint64, ingests uint64, err error) {
	it, err := s.db.NewIter(&pebble.IterOptions{
		LowerBound: keys.Node(keys.NodeIngests), UpperBound: keys.Node(keys.NodeSlot + 1),
		OnlyReadGuaranteedDurable: true,
	})
	if err != nil {
		return slots, 0, err
	}
	for i := range slots {
		if slots[i], err = seekNumber(it, slotKey(i)); err != nil {
			return slots, 0, errors.Join(err, it.Close())
		}
	}
	ingests, err = seekNumber(it, keys.Node(keys.NodeIngests))
	return slots, ingests, errors.Join(err, it.Close())
}

func seekNumber(it *pebble.Iterator, key []byte) (uint64, error) {
	v, err := seekExact(it, key)
	if err != nil || len(v) != 8 {
		return 0, err
	}
	return binary.BigEndian.Uint64(v), nil
}

// beforeFlush syncs the journal before a memtable is flushed. If the sync fails because the store
// is closing on a full disk, the flush must fail too.
func (s *Store) beforeFlush() {
	log := s.journal.log.Load()
	if log == nil {
		return
	}
	switch err := log.Sync(log.Last()); {
	case err == nil:
	case s.diskFull.Stopped():
		s.diskFull.RefuseWrites()
	default:
		s.syncFailed(err)
	}
}
