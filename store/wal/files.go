package wal

import (
	"errors"
	"fmt"
	"io/fs"
	"slices"
	"strconv"
	"sync"

	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/flotilla-kv/flotilla/store/encfs"
)

// files manages a log's segment files.
type files struct {
	fs  vfs.FS
	dir string

	deleting sync.Mutex // serializes segment deletion; acquired before mu

	mu   sync.Mutex
	list []segment // ascending, without gaps
}

// segment is one file of the log.
type segment struct {
	number uint32
	reader *reader
	size   int64 // 0 while the segment is being written
}

// FileName returns the name of a segment's file.
func FileName(segment uint32) string { return fmt.Sprintf("%010d.log", segment) }

func (f *files) path(segment uint32) string { return f.fs.PathJoin(f.dir, FileName(segment)) }

// add registers a segment that a writer will create, and records the previous segment's size.
func (f *files) add(number uint32, before int64) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if n := len(f.list); n > 0 && before > 0 {
		f.list[n-1].size = before
	}
	f.list = append(f.list, segment{number: number})
}

// create creates a segment file and makes its directory entry durable.
func (f *files) create(number uint32) (vfs.File, error) {
	file, err := f.fs.Create(f.path(number), vfs.WriteCategoryUnspecified)
	if err != nil {
		return nil, err
	}
	// Otherwise a crash could keep records and lose the header, which would look like damage.
	if _, encrypted := encfs.Raw(f.fs); encrypted {
		err = file.SyncData()
	}
	if err == nil {
		err = f.syncDir()
	}
	if err != nil {
		return nil, errors.Join(err, file.Close())
	}
	return file, nil
}

func (f *files) syncDir() error {
	d, err := f.fs.OpenDir(f.dir)
	if err != nil {
		return err
	}
	return errors.Join(d.Sync(), d.Close())
}

// read fills dst from the given position.
func (f *files) read(at Position, dst []byte) error {
	r, err := f.acquire(at.Segment)
	if err != nil {
		return err
	}
	if _, err = r.ReadAt(dst, int64(at.Offset)); err != nil {
		err = fmt.Errorf("read %d bytes at offset %d of %s: %w", len(dst), at.Offset, f.path(at.Segment), err)
	}
	return errors.Join(err, f.release(r))
}

// reader is a segment file open for reading. files.mu guards its fields.
type reader struct {
	vfs.File
	reads int  // in progress
	last  bool // close the file when the last read finishes
}

// get returns a segment, or nil if it was deleted. The caller holds mu.
func (f *files) get(number uint32) *segment {
	if len(f.list) == 0 || number < f.list[0].number || number > f.list[len(f.list)-1].number {
		return nil
	}
	return &f.list[number-f.list[0].number]
}

// acquire returns a segment's reader. The caller must release it.
func (f *files) acquire(number uint32) (*reader, error) {
	f.mu.Lock()
	s := f.get(number)
	if s != nil && s.reader != nil {
		defer f.mu.Unlock()
		s.reader.reads++
		return s.reader, nil
	}
	f.mu.Unlock()
	if s == nil {
		return nil, fmt.Errorf("%s: %w", f.path(number), fs.ErrNotExist)
	}
	// do not hold mu here: the disk may hang, and Append needs mu
	file, err := f.fs.Open(f.path(number))
	if err != nil {
		return nil, err
	}
	r := &reader{File: file, reads: 1}
	f.mu.Lock()
	defer f.mu.Unlock()
	if s := f.get(number); s != nil && s.reader == nil {
		s.reader = r
	} else {
		// do not cache it: another goroutine opened the segment first, or it was deleted
		r.last = true
	}
	return r, nil
}

func (f *files) release(r *reader) error {
	f.mu.Lock()
	r.reads--
	end := r.last && r.reads == 0
	f.mu.Unlock()
	if end {
		return r.Close()
	}
	return nil
}

// DeleteBefore deletes the segments numbered lower than before, and returns how many it deleted. It
// always keeps one segment with a durable header, from which record numbering resumes after a
// restart.
func (l *Log) DeleteBefore(before uint32) (n int, err error) {
	l.mu.Lock()
	before = min(before, l.synced)
	l.mu.Unlock()
	f := &l.files
	f.deleting.Lock()
	defer f.deleting.Unlock()
	// Delete one at a time, oldest first, so that neither a crash nor an error leaves a gap.
	for oldest, ok := f.before(before); ok; oldest, ok = f.before(before) {
		err := f.fs.Remove(f.path(oldest.number))
		if err != nil && !errors.Is(err, fs.ErrNotExist) {
			return n, err
		}
		if err := f.syncDir(); err != nil { // otherwise the next removal could become durable first
			return n, err
		}
		if err := f.dropOldest(); err != nil {
			return n, err
		}
		l.size.Add(-oldest.size)
		n++
	}
	return n, nil
}

// before returns the oldest segment, provided that its number is below the given one and it is not
// the only segment.
func (f *files) before(number uint32) (oldest segment, ok bool) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if len(f.list) < 2 || f.list[0].number >= number {
		return oldest, false
	}
	return f.list[0], true
}

// dropOldest removes the oldest segment from the list and releases its reader.
func (f *files) dropOldest() error {
	f.mu.Lock()
	r := f.list[0].reader
	f.list = slices.Delete(f.list, 0, 1)
	if r == nil {
		f.mu.Unlock()
		return nil
	}
	r.reads, r.last = r.reads+1, true
	f.mu.Unlock()
	return f.release(r)
}

// SizeOf returns a segment's size, or 0 if it is still being written or was deleted.
func (l *Log) SizeOf(number uint32) int64 {
	f := &l.files
	f.mu.Lock()
	defer f.mu.Unlock()
	if s := f.get(number); s != nil {
		return s.size
	}
	return 0
}

// Newest returns the segment that is being written.
func (l *Log) Newest() uint32 {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.end.Segment
}

// Oldest returns the oldest segment.
func (l *Log) Oldest() uint32 {
	l.files.mu.Lock()
	defer l.files.mu.Unlock()
	return l.files.list[0].number
}

func (f *files) close() (err error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	for _, s := range f.list {
		if s.reader != nil {
			err = errors.Join(err, s.reader.Close())
		}
	}
	f.list = nil
	return err
}

// find lists the segments in the directory, ascending.
func (f *files) find() (numbers []uint32, err error) {
	names, err := f.fs.List(f.dir)
	if err != nil {
		return nil, err
	}
	for _, name := range names {
		n, err := strconv.ParseUint(name[:max(0, len(name)-len(".log"))], 10, 32)
		if err == nil && f.fs.PathBase(f.path(uint32(n))) == name {
			numbers = append(numbers, uint32(n))
		}
	}
	slices.Sort(numbers)
	return numbers, nil
}
