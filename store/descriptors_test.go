package store

import (
	"sync/atomic"
	"syscall"
	"testing"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/cockroachdb/pebble/v2/vfs/errorfs"

	"github.com/flotilla-kv/flotilla/test/wait"
)

func TestARunningStoreWaitsForFileDescriptors(t *testing.T) {
	t.Parallel()
	for name, use := range map[string]func(*Store) error{
		"identity":       func(s *Store) error { return s.Identity().ExtendBound(1 << 40) },
		"flush":          func(s *Store) error { return s.db.Flush() },
		"directory sync": func(s *Store) error { return syncDir(s.fs, s.path(journalDir)) },
		"snapshots":      (*Store).emptySnapshotDir,
		"read": func(s *Store) error {
			_, err := s.readIdentityFiles()
			return err
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			var exhausted atomic.Bool
			fs := errorfs.Wrap(vfs.NewMem(), errorfs.InjectorFunc(func(op errorfs.Op) error {
				switch op.Kind {
				case errorfs.OpCreate, errorfs.OpOpen, errorfs.OpOpenDir, errorfs.OpList, errorfs.OpRemoveAll:
					if exhausted.Load() {
						return syscall.EMFILE
					}
				}
				return nil
			}))
			s := mustOpen(t, testOptions(fs))
			defer func() { must(t, s.Close()) }()
			s.put(t, true, "k", "v")
			exhausted.Store(true)
			done := make(chan error, 1)
			go func() { done <- use(s) }()
			wait.For(t, "the store to wait", s.OutOfFiles)
			exhausted.Store(false)
			must(t, <-done)
			wantNoFault(t, s)
		})
	}
}

func TestAStoppingStoreDoesNotWaitForFileDescriptors(t *testing.T) {
	t.Parallel()
	var exhausted atomic.Bool
	s := mustOpen(t, testOptions(errorfs.Wrap(vfs.NewMem(), errorfs.InjectorFunc(func(op errorfs.Op) error {
		if op.Kind == errorfs.OpOpenDir && exhausted.Load() {
			return syscall.EMFILE
		}
		return nil
	}))))
	defer func() { must(t, s.Close()) }()
	exhausted.Store(true)
	done := make(chan error, 1)
	go func() { done <- syncDir(s.fs, s.path(journalDir)) }()
	wait.For(t, "the store to wait", s.OutOfFiles)
	s.StopWaitingForFiles()
	wantError(t, wait.Receive(t, "the open to fail", done), syscall.EMFILE)
}
