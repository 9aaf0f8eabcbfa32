package store

import (
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"syscall"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/flotilla-kv/flotilla/internal/version"
	"github.com/flotilla-kv/flotilla/store/encfs"
	"github.com/flotilla-kv/flotilla/store/keys"
)

// Inspection reads the store of a stopped node, in the layout of any release. It recovers the store
// on a copy-on-write view, so it changes nothing in the directory. Unlike Open, it continues after
// damage, and keeps a list of it. It is not safe for concurrent use.
type Inspection struct {
	s        *Store
	lock     *os.File // nil if the directory has no lock file
	identity IdentityRecord
	journal  string // name of the journal directory; empty in the first release's layout
	replay   *replay
	damage   []Damage

	manifestFile string   // relative to the data directory
	missing      []string // names of the tables that the MANIFEST lists in vain
}

// Damage describes a damaged or missing file.
type Damage struct {
	File  string // relative to the data directory
	Cause string
	// Unreadable holds the keys that cannot be read because of a damaged table. It is empty if the
	// newest versions of all keys are readable.
	Unreadable Span
	// LostWrites means that writes to any key may be missing, although the keys are readable.
	LostWrites bool
}

// Inspect opens a data directory for reading, and keeps a node from starting on it until Close. The
// error wraps ErrNoStore, ErrLocked, ErrUnreadable, ErrNewerVersion or ErrWrongKey.
func Inspect(dir string, storeKeys encfs.Keys) (*Inspection, error) {
	lock, err := lockForReading(dir)
	if err != nil {
		return nil, err
	}
	in, err := inspect(vfs.Default, dir, storeKeys)
	if err != nil {
		_ = lock.Close() // read-only, or nil
		return nil, err
	}
	in.lock = lock
	return in, nil
}

func lockForReading(dir string) (*os.File, error) {
	f, err := os.Open(filepath.Join(dir, lockFile))
	switch {
	case errors.Is(err, fs.ErrNotExist):
		return nil, nil
	case errors.Is(err, syscall.ENOTDIR):
		return nil, openError(dir, ErrNoStore, "it is not a directory", "specify a data directory")
	case err != nil:
		return nil, cannotInspect(dir, err)
	case !lockShared(f):
		_ = f.Close() // read-only
		return nil, openError(dir, ErrLocked, "a node is running on it", "stop the node first")
	}
	return f, nil
}

func cannotInspect(dir string, err error) error {
	return openError(dir, ErrUnreadable, causeOf(err), "run the command as a user who may read the directory and its contents")
}

func inspect(base vfs.FS, dir string, storeKeys encfs.Keys) (*Inspection, error) {
	s, err := newView(base, dir, version.Newest, storeKeys)
	if err != nil {
		return nil, err
	}
	in := &Inspection{s: s}
	if err := in.open(); err != nil {
		_ = in.Close() // nothing in the view needs to be saved
		return nil, err
	}
	return in, nil
}

// Close releases the directory.
func (in *Inspection) Close() error {
	if in.replay != nil {
		in.replay.close()
	}
	err := in.s.release()
	if in.lock != nil {
		err = errors.Join(err, in.lock.Close())
	}
	return err
}

// Identity returns the store's identity record, or the zero value if all copies are damaged.
func (in *Inspection) Identity() IdentityRecord { return in.identity }

// Damage returns the damage that has been found so far. Tables are checked only when a read fails,
// or by CheckTables.
func (in *Inspection) Damage() []Damage { return slices.Clone(in.damage) }

// LostWrites reports whether any damage may have removed writes without a trace.
func (in *Inspection) LostWrites() bool {
	return slices.ContainsFunc(in.damage, func(d Damage) bool { return d.LostWrites })
}

// note adds damage. A file is listed once, with its first cause.
func (in *Inspection) note(d Damage) {
	i := slices.IndexFunc(in.damage, func(o Damage) bool { return o.File == d.File })
	if i < 0 {
		in.damage = append(in.damage, d)
	} else if d.LostWrites {
		in.damage[i].LostWrites = true
	}
}

// noteLoss adds damage that may have removed writes.
func (in *Inspection) noteLoss(file string, err error) {
	in.note(Damage{File: file, Cause: causeIn(err), LostWrites: true})
}

// causeIn describes an error in one line, without a remedy.
func causeIn(err error) string {
	if e, ok := errors.AsType[*openFailure](err); ok {
		return e.detail
	}
	return firstLine(err)
}

func (in *Inspection) open() error {
	s := in.s
	names, err := s.fs.List(s.o.Dir)
	if err != nil || len(names) == 0 {
		return openError(s.o.Dir, ErrNoStore, "the directory does not exist or contains no store", "specify a node's data directory")
	}
	if err := in.checkAccess(names); err != nil {
		return cannotInspect(s.o.Dir, err)
	}
	if _, err := s.checkKeys(); err != nil {
		return err
	}
	in.identity, err = s.readIdentityFiles()
	known := err == nil
	if !known {
		for i := range uint64(2) {
			in.note(Damage{File: identityFile(i), Cause: "both identity files are damaged or missing"})
		}
	}
	switch {
	case slices.Contains(names, journalDir):
		in.journal = journalDir
	case in.identity.layout == layoutJournal && slices.Contains(names, newJournalDir):
		in.journal = newJournalDir // a crash interrupted the migration
	case in.identity.layout != layoutEngine:
		in.noteLoss(journalDir, errors.New("the directory is missing"))
	}
	if err := in.openEngine(); err != nil {
		return err
	}
	if in.journal != "" {
		in.replayJournal()
	}
	if !known {
		return in.readIdentityFromEngine()
	}
	if !in.LostWrites() {
		in.checkCounters()
	}
	return nil
}

// readIdentityFromEngine uses the engine's copy of the identity record, if that is readable.
func (in *Inspection) readIdentityFromEngine() error {
	raw, _ := in.s.get(keys.Node(keys.NodeIdentity)) // on error, there is nothing to decode
	record, err := decodeIdentity(raw, in.s.o.Newest)
	if newer, ok := errors.AsType[newerError](err); ok {
		return in.s.tooNew(newer)
	}
	in.identity = record
	return nil
}

// checkAccess returns an error if permissions hide a file, which must not be mistaken for damage.
func (in *Inspection) checkAccess(names []string) error {
	s := in.s
	for _, name := range names {
		files, err := s.fs.List(s.path(name))
		if err != nil {
			files = []string{""} // not a directory
		}
		for _, file := range files {
			// Pebble's lock is never read, and closing it could release a lock of this process.
			if file == lockFile {
				continue
			}
			f, err := s.fs.Open(s.path(name, file))
			if errors.Is(err, fs.ErrPermission) {
				return err
			}
			if err == nil {
				_ = f.Close() // read-only
			}
		}
	}
	return nil
}

// checkCounters looks for a loss that leaves no damaged record behind, such as a truncated file.
func (in *Inspection) checkCounters() {
	_, err := in.s.checkIdentity(in.identity)
	if err == nil && in.identity.layout == layoutEngine {
		err = in.s.checkOldSentinels()
	}
	if errors.Is(err, ErrRolledBack) {
		in.noteLoss(in.newestLog(), err)
	}
}

// newestLog returns the file whose end holds the latest writes, or else its directory.
func (in *Inspection) newestLog() string {
	dir := in.journal
	if dir == "" {
		dir = engineDir
	}
	names, _ := in.s.fs.List(in.s.path(dir)) // on error, the directory is named instead
	names = slices.DeleteFunc(names, func(n string) bool { return !strings.HasSuffix(n, ".log") })
	if len(names) == 0 || dir == engineDir { // Pebble has replaced its logs by now
		return dir
	}
	return filepath.Join(dir, slices.Max(names))
}

// manifest returns the current MANIFEST, relative to the data directory, and its damage.
func (in *Inspection) manifest() (file string, damage error) {
	s := in.s
	desc, err := pebble.Peek(s.path(engineDir), s.fs)
	if err != nil || !desc.Exists {
		return engineDir, errors.New("the directory is missing, or has no usable marker files")
	}
	file = filepath.Join(engineDir, s.fs.PathBase(desc.ManifestFilename))
	info, err := s.fs.Stat(desc.ManifestFilename)
	if err != nil {
		return file, err
	}
	return file, manifestDamage(s.fs, desc.ManifestFilename, info.Size())
}

// missingTable matches Pebble's description of a table that is missing or has the wrong size.
var missingTable = regexp.MustCompile(`L\d: (\d+): `)

// openEngine opens as much of the engine as possible. After each failure it removes the likely
// cause from the view, and tries again.
func (in *Inspection) openEngine() error {
	s := in.s
	manifest, damage := in.manifest()
	in.manifestFile = manifest
	if damage != nil {
		// Nothing is lost if the journal still has the contents of the affected tables.
		in.note(Damage{File: manifest, Cause: causeIn(damage), LostWrites: manifest == engineDir})
	}
	checkTables := true
	try := func() error {
		o := s.pebbleOptions()
		o.DisableWAL = in.identity.layout != layoutEngine || in.journal != ""
		o.DisableConsistencyCheck = !checkTables
		return s.openEngineWith(o)
	}
	err := try()
	if err == nil {
		return nil
	}
	if tables := missingTable.FindAllStringSubmatch(err.Error(), -1); tables != nil {
		// Pebble cannot list its tables while one is missing, so an empty file takes its place.
		for _, m := range tables {
			path := s.path(engineDir, m[1]+tableSuffix)
			if _, err := s.fs.Stat(path); errors.Is(err, fs.ErrNotExist) {
				in.missing = append(in.missing, m[1]+tableSuffix)
				_ = writeFile(s.fs, path, nil) // in memory
			}
		}
		if checkTables = false; damage != nil {
			in.noteLoss(manifest, damage)
		}
		if err = try(); err == nil {
			return nil
		}
	}
	for _, part := range []string{"OPTIONS-", ".log"} {
		if hidden := in.hide(part); hidden != "" && try() == nil {
			in.note(Damage{File: hidden, Cause: causeIn(err), LostWrites: part == ".log"})
			return nil
		}
	}
	// Only the journal is left.
	in.noteLoss(manifest, err)
	if err := s.fs.RemoveAll(s.path(engineDir)); err != nil {
		return err
	}
	return try()
}

// hide removes the engine's files whose names contain part from the view. It returns the last one,
// or "" if there is none.
func (in *Inspection) hide(part string) (last string) {
	names, _ := in.s.fs.List(in.s.path(engineDir)) // on error, there is nothing to hide
	for _, name := range names {
		if strings.Contains(name, part) && in.s.fs.Remove(in.s.path(engineDir, name)) == nil {
			last = max(last, filepath.Join(engineDir, name))
		}
	}
	return last
}
