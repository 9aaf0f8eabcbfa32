package encfs

import (
	"errors"
	"fmt"
	"slices"

	"github.com/cockroachdb/pebble/v2/vfs"
)

// Check reads the header of a file on the raw file system, and changes nothing. It reports whether
// the file needs Reseal. If no slot opens, the error is a KeyError, ErrNewerFormat, ErrDamaged, or
// that of the disk. Without keys, a KeyError therefore identifies an encrypted file.
func (keys Keys) Check(raw vfs.FS, path string) (stale bool, err error) {
	f, err := raw.Open(path, vfs.RandomReadsOption)
	if err != nil {
		return false, err
	}
	defer f.Close() //nolint:errcheck // read-only
	h := keys.readHeader(f)
	if _, err := h.fileKey(); err != nil {
		return false, err
	}
	return !h[0].current || !h[1].current, nil
}

// Reseal gives a file two intact slots under the first key, durably. After a crash at any moment,
// the same keys still open the file. evict must drop the clean pages of a file from the page cache.
// REQUIRES: nothing else writes to the file.
func (keys Keys) Reseal(raw vfs.FS, path string, evict func(vfs.File) error) error {
	f, err := raw.OpenReadWrite(path, vfs.WriteCategoryUnspecified)
	if err == nil {
		err = errors.Join(keys.reseal(f, evict), f.Close())
	}
	if err != nil {
		return fmt.Errorf("reseal %s: %w", path, err)
	}
	return nil
}

func (keys Keys) reseal(f vfs.File, evict func(vfs.File) error) error {
	// The slot that is left alone must be on the disk. An earlier process may have died before it
	// synced that slot, or its sync may have failed and left it only in the page cache.
	if err := f.SyncData(); err != nil {
		return err
	}
	if err := evict(f); err != nil {
		return err
	}
	h := keys.readHeader(f)
	fileKey, err := h.fileKey()
	if err != nil {
		return err
	}
	order := []int{0, 1}
	if h[1].err != nil { // slot 0 is the only one that opens
		slices.Reverse(order)
	}
	for _, i := range order {
		if h[i].current {
			continue
		}
		if _, err := f.WriteAt(keys[0].seal(fileKey), int64(i)*blockBytes); err != nil {
			return err
		}
		if err := f.SyncData(); err != nil {
			return err
		}
	}
	return nil
}
