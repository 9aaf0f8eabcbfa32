package store

import (
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"math"
	"slices"
	"strings"
	"syscall"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/flotilla-kv/flotilla/internal/histogram"
	"github.com/flotilla-kv/flotilla/internal/signal"
	"github.com/flotilla-kv/flotilla/internal/version"
	"github.com/flotilla-kv/flotilla/store/diskfull"
	"github.com/flotilla-kv/flotilla/store/encfs"
	"github.com/flotilla-kv/flotilla/store/overlay"
	"github.com/flotilla-kv/flotilla/store/wal"
)

// Names in the store's directory.
const (
	engineDir   = "engine"
	journalDir  = "journal"
	snapshotDir = "snapshots"
	lockFile    = "LOCK"
	// creatingFile exists while a store is being created. Nothing has been acknowledged at that
	// point, so an interrupted creation is restarted rather than mistaken for data loss.
	creatingFile = "CREATING"
)

// Open opens or creates a store and durably starts its next incarnation. Errors name the directory
// and the remedy, and wrap ErrNoStore, ErrLocked, ErrRolledBack, ErrUnreadable, ErrNewerVersion or
// ErrWrongKey.
func Open(o Options) (*Store, error) {
	s := newStore(o)
	if err := s.open(); err != nil {
		// Return the error from open and ignore any error from the cleanup.
		_ = s.release()
		return nil, err
	}
	s.diskFull.WaitForFiles(true)
	return s, nil
}

// newStore returns a store that is not open yet.
func newStore(o Options) *Store {
	s := &Store{o: o.withDefaults(), fs: o.FS, loads: newBlockLoads(o.BlockLoads)}
	s.metrics.syncs = histogram.New(syncBucket, syncBuckets)
	if s.fs == nil {
		s.fs, s.fsCloser = vfs.WithDiskHealthChecks(vfs.Default, diskSlowAfter, nil, s.onDiskSlow)
	}
	s.rawFS, s.checkNow = s.fs, make(chan struct{}, checkTokens)
	s.diskFull = diskfull.New(s.o.Logger, s.o.Dir, s.releaseReserve)
	if !s.o.Simulated {
		s.fs = s.diskFull.Wrap(s.fs)
	}
	// Encryption is the upper layer, so that a write that waits for space repeats its ciphertext.
	s.fs, s.innerFS = encfs.Wrap(s.fs, o.Dir, o.Keys), encfs.Wrap(s.rawFS, o.Dir, o.Keys)
	s.faults.changed, s.faults.active = signal.New(), map[string]Fault{}
	s.identity.s = s
	s.syncTracker.clock = s.o.Monotonic
	s.unflushed.size = s.o.MemTableBytes/memTableBytesPerCell + 1
	s.cache.init(s.o.EntryCacheBytes)
	return s
}

// viewCacheBytes is the size of a view's block cache.
const viewCacheBytes = 16 << 20

// newView returns a store, not open yet, on a copy-on-write view of a directory. Its memory use is
// bounded by the size of the journal.
func newView(base vfs.FS, dir string, newest version.Cluster, keys encfs.Keys) (*Store, error) {
	view, err := overlay.New(base, dir, storeFiles()...)
	if err != nil {
		return nil, unreadable(dir, err, "check the directory's permissions")
	}
	return newStore(Options{
		Dir: dir, FS: view, Newest: newest, CacheBytes: viewCacheBytes, Keys: keys,
		Logger: slog.New(slog.DiscardHandler), Fatal: func(string) {},
	}), nil
}

// isView reports whether newView created the store.
func (s *Store) isView() bool {
	_, ok := s.rawFS.(*overlay.FS)
	return ok
}

func (s *Store) open() error {
	if err := s.lockDirectory(); err != nil {
		return err
	}
	found, err := s.inspectDir()
	if err != nil {
		return err
	}
	s.hasReserve.Store(found.reserve)
	if !found.creating && (found.store || found.records) {
		if err := s.sealWithFirstKey(); err != nil {
			return err
		}
	}
	switch {
	case found.store && found.creating, !found.store && !found.records:
		if f := found.foreign; f != "" && s.o.Create && !found.creating {
			return openError(s.o.Dir, ErrNoStore, fmt.Sprintf("the directory contains other files, such as %q", f), "use a new or empty directory")
		}
		if !s.o.Create {
			return s.noStore("the directory is empty, or creating the store was interrupted")
		}
		err = s.create()
	case !found.store:
		return openError(s.o.Dir, ErrRolledBack, "there are identity records but no "+engineDir+
			" directory with a database", remedyRebuild)
	case !found.records:
		return openError(s.o.Dir, ErrRolledBack, "there is a database but neither "+
			identityFile(0)+" nor "+identityFile(1), remedyRebuild)
	default:
		err = s.openExisting()
	}
	if err != nil {
		return err
	}
	if err := s.emptySnapshotDir(); err != nil {
		return unreadable(s.o.Dir, err, "check the directory's permissions")
	}
	s.resealSetAside()
	if s.o.FS == nil {
		s.makePrivate()
	}
	return nil
}

func (s *Store) noStore(detail string) error {
	return openError(s.o.Dir, ErrNoStore, detail, "check the path, or create a store (start the node with --init for a new cluster, or --join for an existing one)")
}

func (s *Store) path(elem ...string) string {
	return s.fs.PathJoin(append([]string{s.o.Dir}, elem...)...)
}

// lockDirectory ensures that the directory exists and that no other process is using it.
func (s *Store) lockDirectory() error {
	_, err := s.fs.Stat(s.o.Dir)
	switch {
	case errors.Is(err, fs.ErrNotExist) && !s.o.Create:
		return s.noStore("the directory does not exist")
	case errors.Is(err, fs.ErrNotExist):
		err = makeDirs(s.fs, s.o.Dir)
	case err == nil && !s.o.Create:
		// Do not leave a lock file in a directory that has no store.
		found, err := s.inspectDir()
		if err != nil {
			return err
		}
		if !found.store && !found.records {
			return s.noStore("the directory contains no store")
		}
	}
	if errors.Is(err, syscall.ENOTDIR) {
		return openError(s.o.Dir, ErrUnreadable, "it is not a directory", "specify a directory")
	}
	if err != nil {
		return unreadable(s.o.Dir, err, "check the directory's permissions")
	}
	return s.lockFile()
}

// lockFile takes the directory's lock.
func (s *Store) lockFile() (err error) {
	s.lock, err = s.fs.Lock(s.path(lockFile))
	if err == nil {
		return nil
	}
	// A PathError means that the lock file could not be opened. Any other error means that it is
	// already locked.
	var pathErr *fs.PathError
	if errors.Is(err, syscall.ENOTDIR) {
		return openError(s.o.Dir, ErrUnreadable, "it is not a directory", "specify a directory")
	}
	if errors.As(err, &pathErr) {
		return unreadable(s.o.Dir, err, "check the directory's permissions")
	}
	return openError(s.o.Dir, ErrLocked, err.Error(),
		"stop the other process, or give this one its own directory")
}

// dirContents describes what a store directory contains.
type dirContents struct {
	creating bool
	foreign  string // name of a file that is not part of a store, if any
	records  bool
	reserve  bool // the reserve file exists
	store    bool // the engine directory holds a database, possibly incomplete
}

func (s *Store) inspectDir() (dirContents, error) {
	var f dirContents
	names, err := s.fs.List(s.o.Dir)
	if err == nil && slices.Contains(names, engineDir) {
		var desc *pebble.DBDesc
		if desc, err = pebble.Peek(s.path(engineDir), s.fs); err == nil {
			f.store = desc.Exists
		}
	}
	if err != nil {
		return f, unreadable(s.o.Dir, err,
			"check the directory's permissions; if the disk is damaged, "+remedyRebuild)
	}
	f.creating = slices.Contains(names, creatingFile)
	f.reserve = slices.Contains(names, reserveFile)
	f.records = slices.Contains(names, identityFile(0)) || slices.Contains(names, identityFile(1))
	if f.creating {
		f.store, f.records = true, false
	}
	if slices.Contains(names, RepairFile) {
		return f, nil
	}
	ours := append(storeFiles(),
		snapshotDir, lockFile, creatingFile, reserveFile, MembersFile, DamagedDir)
	for _, name := range names {
		// Ignore lost+found, in case the directory is the root of a file system.
		if !slices.Contains(ours, name) && name != "lost+found" && !strings.HasPrefix(name, ".") {
			f.foreign = name
			break
		}
	}
	return f, nil
}

// Abandon marks the store as incompletely created, so that the next Open with Options.Create
// recreates it regardless of its contents. REQUIRES: nothing in the store was ever acknowledged.
// The mark is durable on return; an earlier crash leaves the store unchanged. Afterwards the store
// may only be closed.
func (s *Store) Abandon() error {
	err := writeFile(s.fs, s.path(creatingFile), nil)
	if err == nil {
		err = syncDir(s.fs, s.o.Dir)
	}
	if err != nil {
		return fmt.Errorf("abandon store %q: %w", s.o.Dir, err)
	}
	return nil
}

// create makes a new store. creatingFile is durable before anything else is written, and is
// removed last.
func (s *Store) create() error {
	s.diskFull.SetFailFast(true)
	err := s.makeFiles()
	s.diskFull.SetFailFast(false)
	if err == nil {
		return nil
	}
	if errors.Is(err, ErrUnreadable) {
		return err
	}
	return unreadable(s.o.Dir, fmt.Errorf("create: %w", err),
		"check permissions and free space")
}

func (s *Store) makeFiles() error {
	if err := writeFile(s.fs, s.path(creatingFile), nil); err != nil {
		return err
	}
	if err := syncDir(s.fs, s.o.Dir); err != nil {
		return err
	}
	for _, name := range storeFiles() {
		if err := s.fs.RemoveAll(s.path(name)); err != nil && !errors.Is(err, fs.ErrNotExist) {
			return err
		}
	}
	if err := s.openEngine(); err != nil {
		return err
	}
	if err := makeDirs(s.fs, s.path(journalDir)); err != nil {
		return err
	}
	if err := s.openJournal(1); err != nil {
		return err
	}
	if err := s.loadPosition(IdentityRecord{}); err != nil {
		return err
	}
	record := newIdentity(s.nonZeroRandom())
	if len(s.o.Keys) > 0 {
		record.layout = layoutEncrypted
	}
	if err := s.identity.start(record); err != nil {
		return err
	}
	if err := s.fs.Remove(s.path(creatingFile)); err != nil {
		return err
	}
	return syncDir(s.fs, s.o.Dir)
}

// openExisting opens a store, and rejects it if it has lost data.
//
// A failed sync may have left data that exists only in the page cache. The journal checks for that
// (package wal). The other files need no check: Pebble writes a new MANIFEST at each start, a table
// whose sync failed never enters the MANIFEST, and each start writes a new identity record.
func (s *Store) openExisting() error {
	s.loadFaults()
	outside, err := s.readIdentityFiles()
	if err != nil {
		return err
	}
	if err := s.checkManifestFirst(); err != nil {
		return err
	}
	if outside.layout == layoutEngine {
		if err := s.migrate(outside); err != nil {
			return err
		}
		if outside, err = s.readIdentityFiles(); err != nil {
			return err
		}
	}
	if err := s.renameJournal(); err != nil {
		return unreadable(s.o.Dir, err, "check the directory's permissions")
	}
	if err := s.openEngine(); err != nil {
		return err
	}
	if err := s.openJournal(1); err != nil {
		if errors.Is(err, errTablesLost) || errors.Is(err, wal.ErrDamaged) {
			return openError(s.o.Dir, ErrRolledBack, err.Error(), remedyRebuild)
		}
		return unreadable(s.o.Dir, err, remedyRebuild)
	}
	record, err := s.checkIdentity(outside)
	if err != nil {
		return err
	}
	if err := s.loadPosition(record); err != nil {
		return err
	}
	if err := s.identity.start(record); err != nil {
		return unreadable(s.o.Dir, err, "check the disk and its free space")
	}
	if err := s.deleteOldEntries(); err != nil {
		return unreadable(s.o.Dir, err, remedyRebuild)
	}
	return nil
}

func (s *Store) openEngine() error { return s.openEngineWith(s.pebbleOptions()) }

func (s *Store) openEngineWith(o *pebble.Options) (err error) {
	dir := s.path(engineDir)
	// Pebble reports most damage as an error, but panics on some. Either way the store fails to
	// open before any of it is used.
	defer func() {
		if r := recover(); r != nil {
			err = openError(s.o.Dir, ErrUnreadable, fmt.Sprintf("%s: %v", dir, r), remedyRebuild)
		}
	}()
	if s.isView() { // compactions would rewrite the tables into memory
		o.DisableAutomaticCompactions, o.DisableTableStats = true, true
		o.L0StopWritesThreshold = math.MaxInt32
	}
	o.Cache = pebble.NewCache(o.CacheSize) // for ShrinkBlockCache
	defer o.Cache.Unref()                  // the database has its own reference
	s.options = o
	db, err := pebble.Open(dir, s.options)
	if err != nil {
		remedy := remedyRebuild
		cause, ok := errors.AsType[syscall.Errno](err)
		if ok && cause != syscall.ENOENT && cause != syscall.EIO {
			remedy = "check permissions and free space"
		}
		return unreadable(s.o.Dir, fmt.Errorf("%s: %w", dir, err), remedy)
	}
	s.db = db
	return nil
}

// emptySnapshotDir removes files left over from received snapshots.
func (s *Store) emptySnapshotDir() error {
	dir := s.path(snapshotDir)
	if err := s.fs.RemoveAll(dir); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	return makeDirs(s.fs, dir)
}

func (s *Store) nonZeroRandom() uint64 {
	for {
		if v := s.o.Random(); v != 0 {
			return v
		}
	}
}

// writeFile creates or replaces a small file and syncs it, but not its directory.
func writeFile(f vfs.FS, path string, data []byte) error {
	file, err := f.Create(path, vfs.WriteCategoryUnspecified)
	if err != nil {
		return err
	}
	_, err = file.Write(data)
	if err == nil {
		err = file.Sync()
	}
	return errors.Join(err, file.Close())
}

// syncDir makes a directory's entries durable.
func syncDir(f vfs.FS, dir string) error {
	d, err := f.OpenDir(dir)
	if err != nil {
		return err
	}
	return errors.Join(d.Sync(), d.Close())
}

// makeDirs creates a directory and its missing parents, durably.
func makeDirs(f vfs.FS, dir string) error {
	var parents []string // parent of each missing directory
	for d := dir; ; {
		_, err := f.Stat(d)
		if err == nil {
			break
		}
		if !errors.Is(err, fs.ErrNotExist) {
			return err
		}
		up := f.PathDir(d)
		parents = append(parents, up)
		if up == d {
			break
		}
		d = up
	}
	if err := f.MkdirAll(dir, 0o700); err != nil {
		return err
	}
	for _, p := range parents {
		if err := syncDir(f, p); err != nil {
			return err
		}
	}
	return nil
}
