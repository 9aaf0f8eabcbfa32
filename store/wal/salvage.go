package wal

import (
	"encoding/binary"
	"errors"
	"fmt"
	"io/fs"
	"math"
	"slices"

	"github.com/cockroachdb/pebble/v2/vfs"
)

// Gap is a part of a segment that was synced but cannot be read.
type Gap struct {
	Segment uint32
	Err     error // wraps ErrDamaged, unless reading the file failed
}

// Salvage reads a log without changing it. It passes every readable record to h, in order, and
// continues after damage. It reports each gap before the records that follow it. Unsynced data that
// a crash left behind is not a gap, and is skipped as in Open. An error from h ends the scan.
func Salvage(f vfs.FS, dir string, h Handler, lost func(Gap)) error {
	s := salvager{files: &files{fs: f, dir: dir}, h: h, lost: lost}
	return s.run()
}

// Verify reads the synced records back from the disk, and returns the first gap, or nil. It may run
// concurrently with all other methods except Close.
func (l *Log) Verify() (first *Gap, err error) {
	s := salvager{files: &l.files, durable: l.Durable(), live: true}
	s.h = Handler{
		Header: func(uint32, []byte) error { return nil },
		Record: func(Record) error { return nil },
	}
	s.lost = func(g Gap) {
		if first == nil {
			first = &g
		}
	}
	err = s.run()
	return first, err
}

// salvager reads a log twice. The first pass learns which records were durable, which tells damage
// from a torn tail in the second.
type salvager struct {
	files *files
	h     Handler
	lost  func(Gap)
	live  bool // the log is open, so its oldest segments may be deleted at any time

	durable uint64            // all records up to this one were synced
	firsts  map[uint32]uint64 // first record of each segment with a readable header
	buf     []byte
	next    uint64 // expected record, or 0 before the first
	last    uint32 // segment of the last readable record or header
}

func (s *salvager) run() error {
	numbers, err := s.files.find()
	if err != nil {
		return err
	}
	s.firsts = map[uint32]uint64{}
	for _, number := range numbers {
		sc, _ := s.load(number) // the second pass reports errors
		for at, ok := sc.seek(); ok; at, ok = sc.seek() {
			n, durable, _, _ := sc.next()
			if s.durable = max(s.durable, durable); at == 0 {
				// a segment is created only after its predecessor is synced
				s.firsts[number], s.durable = n, max(s.durable, n-1)
			}
		}
	}
	for i, number := range numbers {
		// After a crash, the next segment reuses the numbers of the records in a torn tail.
		limit := uint64(math.MaxUint64)
		if j := slices.IndexFunc(numbers[i+1:], s.hasHeader); j >= 0 {
			limit = s.firsts[numbers[i+1+j]]
		}
		if err := s.segment(number, limit); err != nil {
			return err
		}
	}
	if s.next != 0 && s.next <= s.durable {
		s.skipTo(s.durable+1, Position{})
	}
	return nil
}

func (s *salvager) hasHeader(segment uint32) bool { return s.firsts[segment] != 0 }

// load reads a segment from the disk. After an error, the scanner holds the part that was read.
func (s *salvager) load(number uint32) (sc scanner, err error) {
	f, err := s.files.fs.Open(s.files.path(number))
	if err != nil {
		return sc, err
	}
	if err = Evict(f); err == nil {
		sc, err = scan(f, number, s.buf)
		s.buf = sc.data
	}
	return sc, errors.Join(err, f.Close())
}

// segment passes on the readable records of one segment that are numbered below limit.
func (s *salvager) segment(number uint32, limit uint64) error {
	sc, err := s.load(number)
	switch {
	case s.live && errors.Is(err, fs.ErrNotExist):
		s.next = 0
		return nil
	case err != nil:
		s.lost(Gap{number, err})
	}
	at, ok := sc.seek()
	if !ok && limit != math.MaxUint64 && s.next == 0 {
		s.lost(Gap{number, fmt.Errorf("%w: no record is readable", ErrDamaged)})
	}
	for first := true; ok; at, ok = sc.seek() {
		n, _, body, _ := sc.next()
		broken := n > s.next && s.next != 0 || first && at > 0
		switch {
		case n < s.next:
			continue
		case n >= limit && at > 0, broken && n-1 > s.durable:
			return nil // a torn tail
		case broken:
			s.skipTo(n, Position{number, uint32(at)})
		}
		first, s.next, s.last = false, n, number
		var err error
		if at == 0 {
			err = s.h.Header(number, body)
		} else {
			s.next++
			err = s.h.Record(Record{n, Position{number, uint32(at) + recordHeader}, body})
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// skipTo reports the gap between the last readable record and record n, which begins at the given
// position, or nowhere if that is zero.
func (s *salvager) skipTo(n uint64, at Position) {
	if s.next == 0 || n == s.next {
		s.lost(Gap{at.Segment, fmt.Errorf("%w: the beginning is unreadable", ErrDamaged)})
		return
	}
	segment := s.last
	switch {
	case at.Segment > s.last+1:
		segment++ // it is missing, or nothing in it is readable
	case at.Offset > 0:
		segment = at.Segment
	}
	s.lost(Gap{segment, fmt.Errorf("%w: records %d to %d are unreadable", ErrDamaged, s.next, n-1)})
}

// seek moves to the next valid record, skipping unreadable bytes, and returns its offset.
func (s *scanner) seek() (at int, ok bool) {
	for ; s.at+recordHeader <= len(s.data); s.at++ {
		// Check that the header is plausible first, which avoids most checksum computations.
		rest := s.data[s.at:]
		number, said := binary.LittleEndian.Uint64(rest[8:]), binary.LittleEndian.Uint64(rest[16:])
		if probe := *s; said < number && number <= maxNumber {
			if _, _, _, ok := probe.next(); ok {
				return s.at, true
			}
		}
		if s.empty() {
			break
		}
	}
	return 0, false
}
