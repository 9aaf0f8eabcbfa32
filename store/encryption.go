package store

import (
	"cmp"
	"errors"
	"fmt"
	"io/fs"
	"slices"
	"strings"

	"github.com/cockroachdb/pebble/v2/vfs"
	"golang.org/x/sync/errgroup"

	"github.com/flotilla-kv/flotilla/store/encfs"
	"github.com/flotilla-kv/flotilla/store/wal"
)

// A store is wholly encrypted or wholly plain, and its identity record says which. Before Open
// changes anything, it checks the keys against the header of every file. A wrong key must never
// look like damage, because damage starts a self-repair. Open then seals every file with the first
// key, so a rotation is complete once the store is open.

// parallelHeaders is how many headers are read or written at once. Each waits for the disk.
const parallelHeaders = 16

// KeyID returns the ID of the key that seals all files, or "" if the store is plain.
func (s *Store) KeyID() string { return s.o.Keys.ID() }

// CheckKey returns an error that wraps ErrWrongKey unless the keys suit data in dir that is sealed
// with the key id, or plain data if id is empty.
func CheckKey(dir, id string, keys encfs.Keys) error {
	switch {
	case id == "" && len(keys) > 0:
		return openError(dir, ErrWrongKey, "a store key was given, but the store is not encrypted",
			"start without the key, or replace the node with one that has the key and an empty directory; the data is intact")
	case id != "" && !keys.Has(id):
		return missingKeys(dir, []string{id}, keys)
	}
	return nil
}

func missingKeys(dir string, ids []string, given encfs.Keys) error {
	detail := "it is encrypted with store key " + strings.Join(ids, " and store key ")
	if len(ids) == 0 {
		detail = "it is encrypted"
	}
	if len(given) == 0 {
		detail += ", but no key was given"
	} else {
		detail += fmt.Sprintf(", but the given keys are %v", given)
	}
	return openError(dir, ErrWrongKey, detail,
		"pass the key with --store-key or --store-key-command, and both keys during a rotation; the data is intact")
}

// NeededKey returns the ID of a key that seals files of the store, or "" if it finds none.
func (d Directory) NeededKey() string {
	if needed := checkHeaders(d.FS, nil, d.sealedFiles()).needed; len(needed) > 0 {
		return needed[0]
	}
	return ""
}

// sealedFiles lists the files that have a header if the store is encrypted. It leaves out received
// snapshots, which Open deletes, and directories that it cannot list, which Open reports.
func (d Directory) sealedFiles() (paths []string) {
	for _, dir := range []string{engineDir, journalDir} {
		names, _ := d.FS.List(d.path(dir))
		slices.Sort(names)
		for _, name := range names {
			if name != lockFile { // closing it would release the lock
				paths = append(paths, d.path(dir, name))
			}
		}
	}
	return paths
}

// headers summarizes the headers of some files.
type headers struct {
	opened  int      // files that the keys open
	damaged int      // files without an intact slot, which includes plain ones
	stale   []string // files that need to be resealed
	needed  []string // sorted IDs of the missing keys
	newer   error    // a header from a later release
	failed  error    // a header that could not be read
}

func checkHeaders(raw vfs.FS, keys encfs.Keys, paths []string) (h headers) {
	stale, errs := make([]bool, len(paths)), make([]error, len(paths))
	_ = forEachFile(paths, func(i int) error {
		stale[i], errs[i] = keys.Check(raw, paths[i])
		return nil
	})
	for i, err := range errs {
		switch missing, ok := errors.AsType[encfs.KeyError](err); {
		case ok:
			h.needed = append(h.needed, missing.ID)
		case errors.Is(err, encfs.ErrDamaged):
			h.damaged++
		case errors.Is(err, encfs.ErrNewerFormat):
			h.newer = fmt.Errorf("%s: %w", paths[i], err)
		case errors.Is(err, fs.ErrNotExist):
		case err != nil:
			h.failed = cmp.Or(h.failed, fmt.Errorf("%s: %w", paths[i], err))
		default:
			if h.opened++; stale[i] {
				h.stale = append(h.stale, paths[i])
			}
		}
	}
	slices.Sort(h.needed)
	h.needed = slices.Compact(h.needed)
	return h
}

// forEachFile calls f with the index of each path, concurrently, until it fails.
func forEachFile(paths []string, f func(i int) error) error {
	var group errgroup.Group
	workers := min(parallelHeaders, len(paths))
	for first := range workers {
		group.Go(func() (err error) {
			for i := first; i < len(paths) && err == nil; i += workers {
				err = f(i)
			}
			return err
		})
	}
	return group.Wait()
}

// checkKeys returns an error unless the keys open all files of an existing store. It changes
// nothing. If the identity files are lost, the headers decide whether the store is encrypted.
func (s *Store) checkKeys() (headers, error) {
	dir, keys := Directory{s.rawFS, s.o.Dir}, s.o.Keys
	record, err := s.readIdentityFiles()
	switch known := err == nil; {
	case errors.Is(err, ErrNewerVersion):
		return headers{}, err
	case known && record.layout != layoutEncrypted:
		return headers{}, CheckKey(s.o.Dir, "", keys)
	}
	h := checkHeaders(dir.FS, keys, dir.sealedFiles())
	switch {
	case h.newer != nil:
		return h, openError(s.o.Dir, ErrNewerVersion, h.newer.Error(), remedyNewer)
	case len(h.needed) > 0, record.layout == layoutEncrypted && len(keys) == 0:
		return h, missingKeys(s.o.Dir, h.needed, keys)
	case record.layout != layoutEncrypted && h.opened == 0 && h.damaged > 0:
		return h, CheckKey(s.o.Dir, "", keys)
	}
	return h, nil
}

// sealWithFirstKey checks the keys, completes a rotation, and repairs damaged slots.
func (s *Store) sealWithFirstKey() error {
	h, err := s.checkKeys()
	if err != nil || len(s.o.Keys) == 0 || s.isView() {
		return err
	}
	// A table on a bad sector is only a fault, as in a plain store. But during a rotation it may
	// still need an old key, which the administrator will discard once the node runs.
	rotating := len(s.o.Keys) > 1
	if h.failed == nil || !rotating {
		err = s.reseal(h.stale)
	}
	switch err = cmp.Or(h.failed, err); {
	case err != nil && rotating:
		return openError(s.o.Dir, ErrUnreadable, causeOf(err),
			"check the disk and the directory's permissions, and start again with the same keys; if the error persists, replace the node")
	case err != nil:
		s.o.Logger.Warn("cannot check or repair the encryption header of a file", "error", err)
	}
	return nil
}

func (s *Store) reseal(paths []string) error {
	if len(paths) == 0 {
		return nil
	}
	s.o.Logger.Info("sealing files with the store key", "key_id", s.KeyID(), "files", len(paths))
	raw, _ := encfs.Raw(s.fs) // a copy-on-write file system needs space even for this
	return forEachFile(paths, func(i int) error {
		return s.o.Keys.Reseal(raw, paths[i], wal.Evict)
	})
}

// resealSetAside extends a rotation to the stores in DamagedDir. The node does not need them, so
// failures are only logged.
func (s *Store) resealSetAside() {
	if len(s.o.Keys) == 0 {
		return
	}
	names, _ := s.rawFS.List(s.path(DamagedDir)) // usually it does not exist
	slices.Sort(names)
	for _, name := range names {
		dir := Directory{s.rawFS, s.path(DamagedDir, name)}
		h := checkHeaders(dir.FS, s.o.Keys, dir.sealedFiles())
		err := cmp.Or(s.reseal(h.stale), h.newer, h.failed)
		if len(h.needed) > 0 {
			err = encfs.KeyError{ID: h.needed[0]}
		}
		if err != nil {
			s.o.Logger.Warn("a store that was set aside is not sealed with the current store key",
				"dir", dir.Path, "error", err)
		}
	}
}
