package store

import (
	"encoding/binary"
	"errors"
	"fmt"
	"io/fs"

	"github.com/cockroachdb/pebble/v2"
	"go.etcd.io/raft/v3/raftpb"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/store/keys"
	"github.com/flotilla-kv/flotilla/store/wal"
)

// The first release had no journal: it used Pebble's WAL and stored Raft log entries as engine
// keys. Open migrates such a store once:
//
//	1. Open the engine with its WAL, check it as that release did, and flush it.
//	2. Write all entries to a journal in a temporary directory.
//	3. Write the identity record with the new layout. From here on older binaries
//	   reject the store; until here the engine is unchanged.
//	4. Rename the journal directory.
//	5. Delete the old entries from the engine.
//
// A crash before step 3 completes leaves the old store, and the next start begins again. After
// that, the next start resumes at step 4 or 5.

// layout identifies a store's on-disk layout. It is encoded together with the cluster version on
// the identity record's first line, so a binary that does not know the layout rejects the store as
// too new.
type layout uint32

const (
	layoutEngine  layout = 0 // used by the first release
	layoutJournal layout = 1
	// layoutEncrypted is layoutJournal with the files of package encfs.
	layoutEncrypted layout = 2

	layoutShift = 16
)

const (
	newJournalDir = "journal.new"
	// legacyEntriesName names the local record that exists while the engine still holds old
	// entries.
	legacyEntriesName = "entries in the engine"

	oldSentinel      = 'm'
	oldSentinelSlots = 16

	migrateBytes = 1 << 20 // entry bytes per record
)

// migrate moves a first-release store to the journal layout (steps 1 to 3). outside is the record
// from the identity files.
func (s *Store) migrate(outside IdentityRecord) error {
	// The journal directory must not exist yet: the migration renames it into place only after the
	// identity record has the new layout.
	_, err := s.fs.Stat(s.path(journalDir))
	if err == nil {
		return openError(s.o.Dir, ErrRolledBack, fmt.Sprintf(
			"a journal exists, but %s and %s predate it",
			identityFile(0), identityFile(1)),
			"restore the newest identity files, or "+remedyRebuild)
	}
	if !errors.Is(err, fs.ErrNotExist) {
		return unreadable(s.o.Dir, err, "check the directory's permissions")
	}
	s.o.Logger.Info("migrating the store from the first release's layout",
		"dir", s.o.Dir)
	o := s.pebbleOptions()
	o.DisableWAL = false
	if err := s.openEngineWith(o); err != nil {
		return err
	}
	record, err := s.checkIdentity(outside)
	if err == nil {
		err = s.checkOldSentinels()
	}
	if err != nil {
		return err
	}
	err = s.db.Flush()
	if err == nil {
		err = s.moveEntries()
	}
	if err == nil {
		err = s.changeLayout(record)
	}
	err = errors.Join(err, s.db.Close())
	s.db = nil
	if err != nil {
		return unreadable(s.o.Dir, fmt.Errorf("migrate store layout: %w", err),
			"check the disk and its free space, then restart; nothing is lost. If the data is damaged: "+remedyRebuild)
	}
	return nil
}

// checkOldSentinels rejects a first-release store that has lost tables. That release wrote
// consecutively numbered sentinel keys, so a lost table leaves a gap in the latest numbers.
func (s *Store) checkOldSentinels() error {
	var slots [oldSentinelSlots]uint64
	var newest uint64
	for i := range slots {
		v, err := s.get(keys.Node(oldSentinel, byte(i)))
		if err != nil {
			return unreadable(s.o.Dir, err, remedyRebuild)
		}
		if len(v) == 8 {
			slots[i] = binary.BigEndian.Uint64(v)
		}
		newest = max(newest, slots[i])
	}
	for n := newest; n > 0 && n+oldSentinelSlots > newest; n-- {
		if slots[n%oldSentinelSlots] != n {
			return openError(s.o.Dir, ErrRolledBack, fmt.Sprintf(
				"tables are missing from %s: sentinel %d of %d is gone, most likely because the MANIFEST file is damaged",
				s.path(engineDir), n,
				newest), remedyRebuild)
		}
	}
	return nil
}

// moveEntries copies the engine's log entries to a new journal.
func (s *Store) moveEntries() (err error) {
	dir := s.path(newJournalDir)
	if err := s.fs.RemoveAll(dir); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	if err := makeDirs(s.fs, dir); err != nil {
		return err
	}
	j := &journal{uses: map[uint32]*segmentUse{}}
	log, err := wal.Open(wal.Options{FS: s.fs, Dir: dir, Header: j.segmentHeader}, wal.Handler{})
	if err != nil {
		return err
	}
	j.log.Store(log)
	defer func() { err = errors.Join(err, log.Close()) }()
	return s.eachOldLog(func(r ids.RangeID, entries []*raftpb.Entry) error {
		b := s.NewBatch()
		defer b.Close()
		b.logs = append(b.logs, logChange{
			kind: logAppend, r: r, g: &GroupLog{logIndex: &logIndex{}}, entries: entries,
		})
		_, err := j.write(b, 0, 0)
		return err
	})
}

// eachOldLog passes the entries of every log in the engine to f, in order and in contiguous runs.
// Gaps are preserved, so a replica whose log has lost entries still halts after the migration.
func (s *Store) eachOldLog(f func(ids.RangeID, []*raftpb.Entry) error) (err error) {
	it, err := s.iterator(keys.AllRanges())
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, it.Close()) }()
	for ok := it.First(); ok; {
		r, _, valid := keys.DecodeRange(it.Key())
		if !valid {
			return fmt.Errorf("key %x is malformed", it.Key())
		}
		var portion []*raftpb.Entry
		size := 0
		sp := legacyLogSpan(r)
		for ok = it.SeekGE(sp.Lo); ok && string(it.Key()) < string(sp.Hi); ok = it.Next() {
			decoded, isLog := decodeLegacyLogKey(it.Key())
			index := uint64(decoded)
			v, err := it.ValueAndErr()
			if err != nil {
				return err
			}
			e, err := decodeEntry(index, v)
			if err != nil || !isLog {
				return fmt.Errorf("%v: entry %d: %w", r, index, err)
			}
			n := len(portion)
			if n > 0 && (size >= migrateBytes || index != portion[n-1].GetIndex()+1) {
				if err := f(r, portion); err != nil {
					return err
				}
				portion, size = nil, 0
			}
			portion, size = append(portion, e), size+len(v)
		}
		if err := it.Error(); err != nil { // check now, because the next seek would clear the error
			return err
		}
		if len(portion) > 0 {
			if err := f(r, portion); err != nil {
				return err
			}
		}
		ok = it.SeekGE(keys.Range(r, keys.RangeOwnEnd))
	}
	return it.Error()
}

// changeLayout writes the identity record with the new layout, first to the engine and then to the
// file.
func (s *Store) changeLayout(r IdentityRecord) error {
	r.layout = layoutJournal
	r.Counter++
	encoded := encodeIdentity(r)
	b := s.db.NewBatch()
	defer b.Close()
	err := errors.Join(b.Set(keys.Node(keys.NodeIdentity), encoded, nil),
		b.Set(keys.Node(keys.NodeName, []byte(legacyEntriesName)...), []byte{1}, nil))
	if err == nil {
		err = s.db.Apply(b, pebble.Sync)
	}
	if err == nil {
		err = s.db.Flush() // flush, because the journal cannot replay this write
	}
	if err == nil {
		err = s.writeIdentityFile(r.Counter, encoded)
	}
	return err
}

// renameJournal moves the migrated journal into place (step 4).
func (s *Store) renameJournal() error {
	_, err := s.fs.Stat(s.path(newJournalDir))
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if err == nil {
		err = s.fs.Rename(s.path(newJournalDir), s.path(journalDir))
	}
	if err == nil {
		err = syncDir(s.fs, s.o.Dir)
	}
	return err
}

// deleteOldEntries deletes the migrated log entries from the engine (step 5). It deletes the marker
// record last.
func (s *Store) deleteOldEntries() error {
	left, err := s.State().GetLocal(legacyEntriesName)
	if err != nil || left == nil {
		return err
	}
	var ranges []ids.RangeID
	err = s.State().forEachRange(func(_ *pebble.Iterator, r ids.RangeID) error {
		ranges = append(ranges, r)
		return nil
	})
	if err != nil {
		return err
	}
	b := s.NewBatch()
	defer b.Close()
	for _, r := range ranges {
		if err := s.clear(b, legacyLogSpan(r)); err != nil {
			return err
		}
		if b.Len() > migrateBytes {
			if _, err := s.commit(b); err != nil {
				return err
			}
			b.Reset()
		}
	}
	if err := s.State().PutLocal(b, legacyEntriesName, nil); err != nil {
		return err
	}
	_, err = s.commit(b)
	return err
}

// legacyLogSpan returns the span in which the first release stored a range's log entries.
func legacyLogSpan(r ids.RangeID) keys.Span {
	return keys.Span{
		Lo: keys.Range(r, keys.RangeLegacyLog), Hi: keys.Range(r, keys.RangeLegacyLog+1),
	}
}

// decodeLegacyLogKey returns the index in the key of such an entry.
func decodeLegacyLogKey(k []byte) (index ids.Index, ok bool) {
	const indexAt, keyLen = 10, 19 // the index follows the range ID, and precedes the sentinel
	if _, sub, ok := keys.DecodeRange(k); !ok || sub != keys.RangeLegacyLog ||
		len(k) != keyLen || k[keyLen-1] != 0 {
		return 0, false
	}
	return ids.Index(binary.BigEndian.Uint64(k[indexAt:])), true
}

// legacyEntries implements Entries for the first release's layout.
func (in *Inspection) legacyEntries(
	id ids.RangeID, from uint64, visit func(*raftpb.Entry) error,
) error {
	log := legacyLogSpan(id)
	span := Span{binary.BigEndian.AppendUint64(rawKey(log.Lo), from), rawKey(log.Hi)}
	_, err := in.scan(span, true, func(key, value []byte) error {
		index, _ := decodeLegacyLogKey(key)
		e, err := decodeEntry(uint64(index), value)
		if err != nil {
			return fmt.Errorf("%v: entry %d: %w", id, index, err)
		}
		return visit(e)
	})
	return err
}
