package store

import (
	"cmp"
	"errors"
	"math"
	"path/filepath"
	"slices"
	"strconv"
	"strings"

	"github.com/cockroachdb/pebble/v2/vfs"
	"go.etcd.io/raft/v3/raftpb"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/store/wal"
)

// replayJournal replays every readable record, even those after a gap: most of them concern other
// keys than the lost ones. The result may be a state that never existed. A replica's fingerprint
// shows whether it is.
func (in *Inspection) replayJournal() {
	s := in.s
	s.journal.uses = map[uint32]*segmentUse{}
	r := s.newReplay()
	in.replay = r
	in.openSegments()
	var err error
	if r.flushed, r.ingests, err = s.flushed(); err != nil {
		// Replaying flushed records again is harmless, unless a snapshot has replaced their keys.
		in.tableFailed(err)
		r.flushed, r.ingests = [journalSlots]uint64{}, math.MaxUint64
	}
	flushedKnown := err == nil
	var current *checkedSegment
	failed := func(segment uint32, err error) {
		switch {
		case err == nil, errors.Is(err, errLostReference): // the gap is already listed
		case errors.Is(err, errTablesLost):
			if r.ingests = math.MaxUint64; flushedKnown {
				in.noteLoss(in.manifestFile, err)
			}
		case !in.tableFailed(err):
			in.noteLoss(filepath.Join(in.journal, wal.FileName(segment)), err)
		}
	}
	err = wal.Salvage(s.fs, s.path(in.journal), wal.Handler{
		Header: func(segment uint32, more []byte) error {
			failed(segment, r.checkHeader(segment, more))
			return nil
		},
		Record: func(rec wal.Record) error {
			if current, _ = r.files[rec.At.Segment].File.(*checkedSegment); current != nil {
				current.add(rec)
			}
			err := r.record(rec)
			if failed(rec.At.Segment, err); errors.Is(err, errTablesLost) {
				failed(rec.At.Segment, r.record(rec))
			}
			return nil
		},
	}, func(g wal.Gap) {
		if failed(g.Segment, g.Err); current != nil {
			current.interrupted = true
		}
	})
	if err != nil {
		in.noteLoss(in.journal, err)
	}
	for slot, flushed := range r.flushed {
		if flushed > s.journal.written[slot] && !in.LostWrites() {
			in.noteLoss(in.newestLog(), errors.New("the journal ends before the tables do"))
		}
	}
}

// checkedSegment is a segment that refuses reads outside the records whose checksums were correct.
// A record may refer to bytes in an earlier one, and has no checksum of its own for them.
type checkedSegment struct {
	vfs.File
	readable    [][2]int64 // half-open intervals of offsets
	interrupted bool       // a gap follows the last interval
}

// ReadAt reads from one run of intact records.
func (c *checkedSegment) ReadAt(p []byte, offset int64) (int, error) {
	if !slices.ContainsFunc(c.readable, func(run [2]int64) bool {
		return run[0] <= offset && offset+int64(len(p)) <= run[1]
	}) {
		return 0, errLostReference
	}
	return c.File.ReadAt(p, offset)
}

var errLostReference = errors.New("a record refers to an unreadable one")

// add allows references to a record.
func (c *checkedSegment) add(rec wal.Record) {
	from := int64(rec.At.Offset)
	if c.interrupted || len(c.readable) == 0 {
		c.readable, c.interrupted = append(c.readable, [2]int64{from, from}), false
	}
	c.readable[len(c.readable)-1][1] = from + int64(len(rec.Body))
}

// openSegments makes the replay resolve all references through a checkedSegment.
func (in *Inspection) openSegments() {
	s := in.s
	names, _ := s.fs.List(s.path(in.journal)) // Salvage reports this error, and those below
	for _, name := range names {
		number, err := strconv.ParseUint(strings.TrimSuffix(name, ".log"), 10, 32)
		if err != nil || wal.FileName(uint32(number)) != name {
			continue
		}
		if f, err := s.fs.Open(s.path(in.journal, name)); err == nil {
			in.replay.files[uint32(number)] = segmentFile{&checkedSegment{File: f}, math.MaxUint32}
		}
	}
}

// Entries calls visit for each readable entry of a replica's Raft log from the given index on, in
// order. Damage may leave gaps between the indexes. An error from visit ends the call.
func (in *Inspection) Entries(
	r *InspectedReplica, from uint64, visit func(*raftpb.Entry) error,
) error {
	id := ids.RangeID(r.Descriptor.GetRangeId())
	from = max(from, r.Truncated+1)
	if in.replay == nil {
		return in.legacyEntries(id, from, visit)
	}
	log := cmp.Or(in.replay.logs[id], &replayedLog{})
	for _, at := range log.entries[log.search(from):] {
		value := make([]byte, at.size)
		f, open := in.replay.files[at.Segment]
		if !open {
			continue
		}
		_, err := f.ReadAt(value, int64(at.Offset))
		var e *raftpb.Entry
		if err == nil {
			e, err = decodeEntry(at.index, value)
		}
		if err != nil {
			in.noteLoss(filepath.Join(in.journal, wal.FileName(at.Segment)), err)
		} else if err := visit(e); err != nil {
			return err
		}
	}
	return nil
}
