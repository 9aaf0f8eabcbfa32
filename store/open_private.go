package store

import (
	"errors"
	"io/fs"
	"os"
	"path/filepath"
)

// sharedBits are the permissions of the group and of other users.
const sharedBits fs.FileMode = 0o077

// makePrivate closes the directory, and all that is in it, to other users. The modes of later files
// follow the process's umask.
//
// A failure is no reason to refuse the store. The root of a volume often belongs to another user,
// and some file systems have no modes.
func (s *Store) makePrivate() {
	var failed error
	tighten := func(path string, entry fs.DirEntry, err error) error {
		var info fs.FileInfo
		if err == nil && entry.Name() == "lost+found" {
			return fs.SkipDir
		} else if err == nil {
			info, err = entry.Info()
		}
		if err == nil && info.Mode()&sharedBits != 0 && info.Mode()&fs.ModeSymlink == 0 {
			err = os.Chmod(path, info.Mode()&^sharedBits)
		}
		if failed == nil && !errors.Is(err, fs.ErrNotExist) { // compactions delete files
			failed = err
		}
		return nil
	}
	// These may be links to other disks. The separator makes the walk follow them, but no others.
	for _, dir := range []string{s.o.Dir, s.path(engineDir), s.path(journalDir)} {
		if info, err := os.Lstat(dir); dir == s.o.Dir || err == nil && !info.IsDir() {
			_ = filepath.WalkDir(dir+string(filepath.Separator), tighten) // which returns no error
		}
	}
	if failed != nil {
		s.o.Logger.Warn("cannot close all of the data directory to other users: give it to the node's user", "error", failed)
	}
}
