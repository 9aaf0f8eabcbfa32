package store

import (
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"

	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/flotilla-kv/flotilla/internal/version"
)

// Names in the store's directory that belong to self-repair. Releases without self-repair ignore
// them in a directory that has a store.
const (
	// MembersFile holds the node's identity and the addresses of its peers.
	MembersFile = "MEMBERS"
	// RepairFile holds the state of the last repair. A directory that has it is known to be a data
	// directory, so Open creates a store there even beside other files.
	RepairFile = "REPAIR"
	// DamagedDir has a subdirectory for each store that was set aside. Nothing ever deletes it.
	DamagedDir = "damaged"
)

// storeFiles lists the files and directories that hold a store's data.
func storeFiles() []string {
	return []string{
		engineDir, journalDir, newJournalDir, identityFile(0), identityFile(1), faultsFile,
	}
}

// Directory provides access to the files of a store without opening it.
type Directory struct {
	FS   vfs.FS
	Path string
}

func (d Directory) path(elem ...string) string {
	return d.FS.PathJoin(append([]string{d.Path}, elem...)...)
}

// Lock excludes all other users of the directory, as Open does.
func (d Directory) Lock() (io.Closer, error) {
	s := &Store{o: Options{Dir: d.Path}, fs: d.FS}
	err := s.lockFile()
	return s.lock, err
}

// Identity returns the newer valid record of the identity files. The error wraps ErrNewerVersion
// if the store's version is above newest.
func (d Directory) Identity(newest version.Cluster) (IdentityRecord, error) {
	return (&Store{o: Options{Dir: d.Path, Newest: newest}, fs: d.FS}).readIdentityFiles()
}

// HasStore reports whether a store was created completely in the directory.
func (d Directory) HasStore() bool {
	found, err := (&Store{o: Options{Dir: d.Path}, fs: d.FS}).inspectDir()
	return err == nil && found.store && found.records
}

// maxSmallFile limits the size of a file that ReadFile reads.
const maxSmallFile = 4 << 20

// ReadFile returns the contents of a small file.
func (d Directory) ReadFile(name string) ([]byte, error) {
	f, err := d.FS.Open(d.path(name))
	if err != nil {
		return nil, err
	}
	data, err := io.ReadAll(io.LimitReader(f, maxSmallFile))
	return data, errors.Join(err, f.Close())
}

// ReplaceFile writes a small file atomically and durably.
func (d Directory) ReplaceFile(name string, data []byte) error {
	temporary := d.path("." + name)
	if err := writeFile(d.FS, temporary, data); err != nil {
		return err
	}
	if err := d.FS.Rename(temporary, d.path(name)); err != nil {
		return err
	}
	return syncDir(d.FS, d.Path)
}

// Size returns the total size of the engine's and the journal's files. It skips those that it
// cannot examine: the store may not exist yet, or may be running and delete files.
func (d Directory) Size() (bytes int64) {
	for _, dir := range []string{d.path(engineDir), d.path(journalDir)} {
		names, _ := d.FS.List(dir)
		for _, name := range names {
			if info, err := d.FS.Stat(d.FS.PathJoin(dir, name)); err == nil {
				bytes += info.Size()
			}
		}
	}
	return bytes
}

// CheckSetAside returns an error unless the store's files can be set aside, and the disk has room
// for a second store of the same size above the reserve.
//
// An engine or journal directory that is missing, empty, a link or a mount point suggests that the
// data is on another volume, which may only be unmounted.
func (d Directory) CheckSetAside(reserve int64) error {
	root, err := d.FS.Stat(d.Path)
	if err != nil {
		return err
	}
	for _, dir := range []string{d.path(engineDir), d.path(journalDir)} {
		names, err := d.FS.List(dir)
		if errors.Is(err, fs.ErrNotExist) || err == nil && len(names) == 0 {
			return fmt.Errorf("%s is missing or empty, so the data may be elsewhere", dir)
		}
		if err != nil {
			return err
		}
		if info, err := d.FS.Stat(dir); err == nil && info.DeviceID() != root.DeviceID() ||
			isLink(dir) {
			return fmt.Errorf("%s is a link or a mount point, and cannot be moved", dir)
		}
	}
	need := d.Size() + 2*max(reserve, 0)
	disk, err := d.FS.GetDiskUsage(d.Path)
	if errors.Is(err, vfs.ErrUnsupported) {
		return nil
	}
	if err == nil && disk.AvailBytes < uint64(need) {
		return fmt.Errorf("the disk has %d MiB free, but a new store beside the damaged one needs %d MiB", disk.AvailBytes>>20, need>>20)
	}
	return err
}

func isLink(path string) bool {
	info, err := os.Lstat(path)
	return err == nil && info.Mode()&fs.ModeSymlink != 0
}

// SetAside durably moves the store's files to DamagedDir/name, and leaves all other files in place.
// After a crash, the same call moves the rest. REQUIRES: the directory is locked.
func (d Directory) SetAside(name string) error {
	to := d.path(DamagedDir, name)
	if err := makeDirs(d.FS, to); err != nil {
		return err
	}
	for _, file := range append(storeFiles(), MembersFile) {
		err := d.FS.Rename(d.path(file), d.FS.PathJoin(to, file))
		if err != nil && !errors.Is(err, fs.ErrNotExist) {
			return err
		}
	}
	// An interrupted call may have created the directories without syncing them.
	for _, dir := range []string{to, d.path(DamagedDir), d.Path} {
		if err := syncDir(d.FS, dir); err != nil {
			return err
		}
	}
	return nil
}
