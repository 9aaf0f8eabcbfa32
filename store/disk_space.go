package store

import (
	"errors"
	"fmt"
	"io/fs"

	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/flotilla-kv/flotilla/internal/fullness"
)

// As a disk fills up, the store rejects writes in stages, each of which leaves space for the next:
//
//	free space            accepted writes
//	--------------------  ---------------------------------------------------------
//	plenty                all
//	below 5/4 reserve     no new user data; deletions, garbage collection, the system
//	                      range, replica changes and writes already in progress
//	                      continue, since they need little space or free some
//	below the hard limit  only writes that free space; flushes, compactions and a
//	                      restart need the rest
//	none                  none; writers wait for space (package diskfull)
//
// Other files on the same disk can grow regardless of these limits. So the store creates a reserve
// file while there is still space, and deletes it when a write hits a full disk. A node that was
// stopped by a full disk can then start and accept deletions.

const (
	// lastLimitBytes caps the hard limit on free space, which is otherwise a quarter of
	// Options.ReserveBytes. A flush, compaction or restart needs the same space however large the
	// reserve is.
	lastLimitBytes = 128 << 20
	// reserveFileBytes bounds the size of the reserve file, which is an eighth of the
	// reserve.
	reserveFileBytes = 64 << 20
	// reserveFile is created when free space drops below reserveNear times the reserve, and deleted
	// when it exceeds reserveFar times the reserve. Below the first threshold the store also keeps
	// the journal short.
	reserveFile = "RESERVE"
	reserveNear = 2
	reserveFar  = 3
	// Free space is checked at least checksPerReserve times per ReserveBytes committed, but at most
	// once per minCheckBytes.
	checksPerReserve = 16
	minCheckBytes    = 1 << 20
	// checkTokens is the capacity of the channel that triggers a check.
	checkTokens = 1
)

// Fullness returns the last result of CheckDisk, or fullness.Full while a write waits for space. It
// is lock-free.
func (s *Store) Fullness() fullness.Level {
	if s.diskFull.Waiting() {
		return fullness.Full
	}
	return fullness.Level(s.fullness.Load())
}

// OutOfSpace reports whether a write is waiting for disk space. It is lock-free.
func (s *Store) OutOfSpace() bool { return s.diskFull.Waiting() }

// OutOfFiles reports whether the store is waiting for a file descriptor. It is lock-free.
func (s *Store) OutOfFiles() bool { return s.diskFull.WaitingForFiles() }

// StopWaitingForFiles makes opens fail for lack of a descriptor, so that a stopping node can exit.
func (s *Store) StopWaitingForFiles() { s.diskFull.WaitForFiles(false) }

// ReadOnly reports whether the disk is so full that new user data must be rejected.
func (s *Store) ReadOnly() bool { return s.Fullness() >= fullness.Nearly }

// CheckDiskNow is signaled when CheckDisk should be called without waiting for its interval.
func (s *Store) CheckDiskNow() <-chan struct{} { return s.checkNow }

// countWritten triggers a disk check when one is due. Every commit calls it.
func (s *Store) countWritten(total uint64) {
	at := s.checkAt.Load()
	if total < at || !s.checkAt.CompareAndSwap(at, total+s.checkEvery()) {
		return
	}
	s.checkNow.Give()
}

func (s *Store) checkEvery() uint64 {
	return max(s.reserve()/checksPerReserve, minCheckBytes)
}

func (s *Store) reserve() uint64 { return uint64(max(s.o.ReserveBytes, 0)) }

// CheckDisk returns the disk's total and free bytes, and updates Fullness, WriteStalled and the
// pace of compactions. The server calls it every few seconds and whenever CheckDiskNow is signaled.
// A file system without a known size, such as an in-memory one, has total 0 and is never full.
func (s *Store) CheckDisk() (total, free uint64, err error) {
	m := s.db.Metrics()
	s.checked.Store(m)
	s.checkPressure(m)
	pace := paceFor(m)
	defer func() { s.pacer.setRate(pace) }()
	u, err := s.fs.GetDiskUsage(s.o.Dir)
	if errors.Is(err, vfs.ErrUnsupported) {
		return 0, 0, nil
	}
	if err != nil {
		return 0, 0, fmt.Errorf("get disk usage of store %q: %w", s.o.Dir, err)
	}
	// Count the memtables as used disk space: they must be flushed to tables before their journal
	// segments can be deleted.
	avail := u.AvailBytes - min(u.AvailBytes, m.MemTable.Size)
	before := fullness.Level(s.fullness.Load())
	now := s.fullnessLevel(before, avail)
	s.fullness.Store(uint32(now))
	if before != now {
		s.logFullnessChange(before, now, u.AvailBytes)
	}
	tight := u.AvailBytes < reserveNear*s.reserve() || now != fullness.Roomy
	s.journal.noteFreeSpace(avail, tight)
	if tight && !s.o.Simulated {
		pace = 0 // a compaction frees its inputs only when it ends
		// Shrinking the journal frees space and reduces the space that a restart needs.
		err = errors.Join(s.shrinkJournal(), s.DeleteObsoleteSegments())
	}
	s.maintainReserveFile(u.AvailBytes)
	return u.TotalBytes, u.AvailBytes, err
}

// fullnessLevel classifies the free space, with hysteresis so that the level does not flap.
func (s *Store) fullnessLevel(before fullness.Level, avail uint64) fullness.Level {
	reserve := s.reserve()
	last := min(reserve/4, lastLimitBytes)
	switch {
	case avail < last, before == fullness.Full && avail < last+last/2:
		return fullness.Full
	case avail < reserve+reserve/4, before != fullness.Roomy && avail <= reserve+reserve/2:
		return fullness.Nearly
	}
	return fullness.Roomy
}

func (s *Store) logFullnessChange(before, now fullness.Level, free uint64) {
	log := s.o.Logger.With("free", free, "reserve", s.reserve())
	switch now {
	case fullness.Roomy:
		log.Info("disk has free space again; accepting new data")
	case fullness.Nearly:
		log.Warn("disk nearly full; rejecting new data: delete data or free disk space")
	case fullness.Full:
		log.Error("disk full; accepting only writes that free space: delete data or free disk space")
	}
}

// maintainReserveFile creates or deletes the reserve file, depending on the free space.
func (s *Store) maintainReserveFile(free uint64) {
	size := min(s.reserve()/8, reserveFileBytes)
	switch exists := s.hasReserve.Load(); {
	case exists && free > reserveFar*s.reserve():
		s.releaseReserve()
	case !exists && free < reserveNear*s.reserve() && free >= 4*size && !s.diskFull.Waiting():
		if err := s.createReserve(int64(size)); err != nil {
			s.o.Logger.Debug("cannot create the reserve file", "error", err)
		}
	}
}

// createReserve preallocates the reserve file without writing to it. If the file system cannot
// preallocate, there is no reserve file.
func (s *Store) createReserve(size int64) error {
	f, err := s.innerFS.Create(s.path(reserveFile), vfs.WriteCategoryUnspecified)
	if err != nil {
		return fmt.Errorf("create reserve file: %w", err)
	}
	err = f.Preallocate(0, size)
	if err = errors.Join(err, f.Close()); err != nil {
		return errors.Join(fmt.Errorf("preallocate reserve file: %w", err), s.removeReserve())
	}
	s.hasReserve.Store(true)
	return nil
}

// releaseReserve deletes the reserve file, and reports whether there was one.
func (s *Store) releaseReserve() bool {
	if !s.hasReserve.Swap(false) {
		return false
	}
	if err := s.removeReserve(); err != nil {
		s.o.Logger.Warn("cannot remove the reserve file", "error", err)
		return false
	}
	return true
}

func (s *Store) removeReserve() error {
	err := s.innerFS.Remove(s.path(reserveFile))
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	return err
}

// Scratch returns a path for a temporary file of about the given size, for data that this node
// exports. Open deletes such files. It fails if the file would bring free space close to the
// reserve, and in an encrypted store, because the file would be plain.
func (s *Store) Scratch(name string, size uint64) (string, error) {
	if len(s.o.Keys) > 0 {
		return "", errors.New("an encrypted store has no temporary files")
	}
	u, err := s.fs.GetDiskUsage(s.o.Dir)
	if err != nil {
		return "", fmt.Errorf("get disk usage of store %q: %w", s.o.Dir, err)
	}
	if need := size + reserveNear*s.reserve(); u.AvailBytes < need {
		return "", fmt.Errorf("the disk has %d MB free, but %d MB are needed: free some space or use another node", u.AvailBytes>>20, need>>20)
	}
	return s.path(snapshotDir, name), nil
}
