package store

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"maps"
	"slices"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/cockroachkvs"
	"github.com/cockroachdb/pebble/v2/record"
	"github.com/cockroachdb/pebble/v2/sstable"
	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/flotilla-kv/flotilla/store/diskfull"
	"github.com/flotilla-kv/flotilla/store/wal"
)

// A running store reads the MANIFEST never, and most journal records and table blocks rarely. The
// methods in this file read them back from the disk, and record what they find as faults.

const manifestPrefix = "MANIFEST-"

// Span is a half-open interval of raw keys, which have no sentinel and no version. For versioned
// data, raw keys are internal keys.
type Span struct{ Start, End []byte }

// Empty reports whether the span has no keys.
func (sp Span) Empty() bool { return bytes.Compare(sp.Start, sp.End) >= 0 }

// Intersect returns the keys that are in both spans.
func (sp Span) Intersect(o Span) Span {
	if bytes.Compare(o.Start, sp.Start) > 0 {
		sp.Start = o.Start
	}
	if bytes.Compare(o.End, sp.End) < 0 {
		sp.End = o.End
	}
	return sp
}

// rawKey returns a copy of the raw key within an engine key.
func rawKey(engineKey []byte) []byte {
	return bytes.Clone(engineKey[:max(cockroachkvs.Split(engineKey)-1, 0)])
}

// rawKeyAfter returns the first raw key after that of an engine key.
func rawKeyAfter(engineKey []byte) []byte { return append(rawKey(engineKey), 0) }

// TableFile is a file that holds one table, or several virtual ones.
type TableFile struct {
	Number uint64 // later files have higher numbers
	Bytes  int64  // live bytes
	Span   Span
}

func (t TableFile) name() string { return fmt.Sprintf("%06d%s", t.Number, tableSuffix) }

// TableFiles returns the live table files, ordered by number.
func (s *Store) TableFiles() ([]TableFile, error) {
	levels, err := s.db.SSTables()
	if err != nil {
		return nil, fmt.Errorf("list the tables of store %q: %w", s.o.Dir, err)
	}
	files := map[uint64]TableFile{}
	for _, t := range slices.Concat(levels...) {
		f := TableFile{uint64(t.BackingSSTNum), int64(t.Size),
			Span{rawKey(t.Smallest.UserKey), rawKeyAfter(t.Largest.UserKey)}}
		if other, ok := files[f.Number]; ok {
			f.Bytes += other.Bytes
			f.Span.Start = slices.MinFunc([][]byte{f.Span.Start, other.Span.Start}, bytes.Compare)
			f.Span.End = slices.MaxFunc([][]byte{f.Span.End, other.Span.End}, bytes.Compare)
		}
		files[f.Number] = f
	}
	return slices.SortedFunc(maps.Values(files), func(a, b TableFile) int {
		return cmp.Compare(a.Number, b.Number)
	}), nil
}

// VerifyTable reads a whole table file from the disk. If it is corrupt or unreadable, VerifyTable
// records a fault and returns the error. A file that has become obsolete passes.
func (s *Store) VerifyTable(t TableFile) error {
	err := s.verifyTable(t.name())
	if err == nil || diskfull.OutOfFiles(err) {
		return err
	}
	return s.tableFailed(s.path(engineDir, t.name()), err)
}

// verifyTable checks every block of a table on disk. An obsolete table passes.
func (s *Store) verifyTable(name string) error {
	damage := s.withTable(name, verifyBlocks)
	if damage == nil {
		return nil
	}
	live, err := s.TableFiles()
	if err != nil {
		return err
	}
	if slices.ContainsFunc(live, func(t TableFile) bool { return t.name() == name }) {
		return damage
	}
	return nil
}

// withTable opens a table, bypassing the block cache and the page cache, and calls read.
func (s *Store) withTable(name string, read func(*sstable.Reader) error) error {
	f, err := s.fs.Open(s.path(engineDir, name))
	if err != nil {
		return err
	}
	if err := wal.Evict(f); err != nil {
		return errors.Join(err, f.Close())
	}
	readable, err := sstable.NewSimpleReadable(f)
	if err != nil {
		return errors.Join(err, f.Close())
	}
	r, err := sstable.NewReader(context.Background(), readable, s.options.MakeReaderOptions())
	if err != nil {
		return errors.Join(err, readable.Close())
	}
	return cmp.Or(read(r), r.Close())
}

// verifyBlocks checks all blocks of a table. Pebble's own check omits the value blocks, which hold
// the values of old versions.
func verifyBlocks(r *sstable.Reader) error {
	if err := r.ValidateBlockChecksums(); err != nil {
		return err
	}
	layout, err := r.Layout()
	if err != nil {
		return err
	}
	for _, at := range layout.ValueBlock {
		b, err := r.ReadValueBlockExternal(context.Background(), at)
		if err != nil {
			return err
		}
		b.Release()
	}
	return nil
}

// VerifyLogs reads the MANIFEST and the journal from the disk. If either is corrupt or unreadable,
// VerifyLogs records a fault and returns the error. The store could not be opened again with such
// damage.
func (s *Store) VerifyLogs() error {
	for _, verify := range []func() error{s.verifyManifest, s.verifyJournal} {
		err := verify()
		if e := asFileError(err); e != nil && !diskfull.OutOfFiles(err) {
			s.recordFault(s.fs.PathBase(e.path), err, verify)
		}
		if err != nil {
			return err
		}
	}
	return nil
}

func (s *Store) verifyJournal() error {
	gap, err := s.journal.log.Load().Verify()
	if gap != nil {
		return &fileError{s.path(journalDir, wal.FileName(gap.Segment)), gap.Err}
	}
	return err
}

// verifyManifest checks the synced part of the current MANIFEST. Pebble may be writing the rest.
func (s *Store) verifyManifest() error {
	m := s.faults.manifest.Load()
	if m == nil {
		return nil
	}
	err := manifestDamage(s.fs, m.path, m.bytes)
	if err == nil || s.faults.manifest.Load().path != m.path {
		return nil
	}
	return &fileError{m.path, err}
}

// manifestDamage returns an error unless the first size bytes of a MANIFEST are one or more
// complete records.
func manifestDamage(f vfs.FS, path string, size int64) (err error) {
	file, err := f.Open(path)
	if err != nil {
		return err
	}
	defer func() { err = cmp.Or(err, file.Close()) }()
	if err := wal.Evict(file); err != nil {
		return err
	}
	rest := &io.LimitedReader{R: file, N: size}
	records := record.NewReader(rest, 0)
	for count := 1; ; count++ {
		r, err := records.Next()
		if err == nil {
			_, err = io.Copy(io.Discard, r)
		}
		switch {
		case err == nil:
		case errors.Is(err, io.EOF) && rest.N == 0 && count > 1:
			return nil
		case fromSystem(err):
			return err
		default:
			return fmt.Errorf("%w, or a premature end, in record %d", errChecksum, count)
		}
	}
}

// manifestSize is the synced size of a MANIFEST.
type manifestSize struct {
	path  string
	bytes int64
}

// manifestFile is a MANIFEST that Pebble is writing. It publishes its size after each sync.
type manifestFile struct {
	vfs.File
	s       *Store
	written manifestSize
}

// Write counts the bytes written.
func (f *manifestFile) Write(p []byte) (int, error) {
	n, err := f.File.Write(p)
	f.written.bytes += int64(n)
	return n, err
}

// Sync publishes the size. Pebble syncs only complete records.
func (f *manifestFile) Sync() error {
	err := f.File.Sync()
	if err == nil {
		f.s.faults.manifest.Store(new(f.written))
	}
	return err
}

// Corruption rereads the files that have faults, and describes one whose contents are wrong. It
// returns "" if all of them read correctly by now, or if the operating system reports an error for
// any: new files on the same disk would then not help. It can be slow.
func (s *Store) Corruption() (cause string) {
	active := s.faults.snapshot()
	if _, failing := active[backgroundFault]; failing {
		return ""
	}
	for _, key := range slices.Sorted(maps.Keys(active)) {
		switch err := active[key].recheck(); {
		case fromSystem(err):
			return ""
		case isCorruption(err), errors.Is(err, fs.ErrNotExist), errors.Is(err, io.EOF):
			cause = cmp.Or(cause, active[key].Cause)
		}
	}
	return cause
}

// checkManifestFirst protects the tables of a store whose MANIFEST does not end cleanly. Pebble
// ignores everything after a damaged record, and deletes the tables that only the ignored part
// names, before Open can notice the loss. So Open first runs on a copy-on-write view. If it fails
// there, the directory stays as it is.
func (s *Store) checkManifestFirst() error {
	if s.o.Simulated || s.isView() {
		return nil
	}
	desc, err := pebble.Peek(s.path(engineDir), s.fs)
	if err != nil || !desc.Exists {
		return nil // opening the engine reports it
	}
	info, err := s.fs.Stat(desc.ManifestFilename)
	if err != nil || manifestDamage(s.fs, desc.ManifestFilename, info.Size()) == nil {
		return nil
	}
	trial, err := newView(s.rawFS, s.o.Dir, s.o.Newest, s.o.Keys)
	if err != nil {
		return err
	}
	err = trial.open()
	_ = trial.release() // nothing in the view needs to be saved
	return err
}
