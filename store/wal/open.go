package wal

import (
	"encoding/binary"
	"errors"
	"fmt"
	"slices"

	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/flotilla-kv/flotilla/store/encfs"
)

// Record is a record that Open replays.
type Record struct {
	Number uint64
	At     Position // position of the body
	Body   []byte   // valid until the next segment is replayed
}

// Handler receives the headers and records that Open replays, in order.
type Handler struct {
	// Header receives the payload that Options.Header returned for a segment.
	Header func(segment uint32, more []byte) error
	Record func(Record) error
}

// Open opens or creates the log in a directory and replays it. It deletes segments that a crash
// left past the end of the log, and continues in a new segment.
func Open(o Options, h Handler) (*Log, error) {
	if o.SegmentBytes == 0 {
		o.SegmentBytes = defaultSegmentBytes
	}
	l := &Log{o: o, next: max(o.First, 1), limit: min(minSegmentBytes, o.SegmentBytes)}
	l.writerDone.L = &l.mu
	l.files.fs, l.files.dir = o.FS, o.Dir
	if err := l.replay(h); err != nil {
		return nil, errors.Join(err, l.files.close())
	}
	l.durable.Store(l.next - 1)
	l.buffered.pieces = []piece{{}}
	l.mu.Lock()
	l.limit /= 2 // beginSegment doubles it
	l.beginSegment()
	l.readable = Position{Segment: l.end.Segment}
	l.mu.Unlock()
	return l, nil
}

// replay reads all segments.
func (l *Log) replay(h Handler) error {
	numbers, err := l.files.find()
	if err != nil {
		return err
	}
	var left []uint32 // segments past the end, which hold only unsynced data
	var end uint32    // first segment with an unreadable or missing record, or 0
	var s scanner
	for i, number := range numbers {
		if i > 0 && number != numbers[i-1]+1 {
			return fmt.Errorf("%w: %s is missing", ErrDamaged, l.files.path(numbers[i-1]+1))
		}
		if s, err = l.load(number, s.data, i == len(numbers)-1); err != nil {
			return err
		}
		first, _, more, ok := s.next()
		if len(left) == 0 && ok && (first == l.next || i == 0) {
			l.next = first
			l.files.list = append(l.files.list, segment{number: number, size: int64(len(s.data))})
			l.size.Add(int64(len(s.data)))
			l.end.Segment = number
			if err := h.Header(number, more); err != nil {
				return err
			}
			if err := l.replaySegment(&s, h); err != nil {
				return err
			}
			if end == 0 && !s.empty() {
				end = number
			}
		} else {
			left = append(left, number)
			s.at = 0
			if end == 0 && ok {
				end = numbers[i-1] // the previous segment's last records are missing
			} else if end == 0 {
				end = number
			}
		}
		// A crash may leave unsynced data after the last readable record. But if a record in that
		// data shows that an unreadable record was durable, synced data was lost.
		if n, durable := s.search(); durable >= l.next {
			return fmt.Errorf("%w: %s is damaged: record %d is unreadable, but record %d shows that records up to %d were durable", ErrDamaged, l.files.path(end), l.next, n, durable)
		}
	}
	for _, number := range slices.Backward(left) { // newest first, so that a crash leaves no gap
		if err := l.o.FS.Remove(l.files.path(number)); err != nil {
			return err
		}
	}
	if len(left) > 0 {
		return l.files.syncDir()
	}
	return nil
}

// load reads a segment into buf, growing it if necessary. The newest segment may hold records that
// were written before the process was killed or a sync failed. Replay relies on them, so load first
// makes sure that they are on disk. Older segments were synced before their successor was created.
func (l *Log) load(number uint32, buf []byte, newest bool) (s scanner, err error) {
	path := l.files.path(number)
	if newest {
		raw, _ := encfs.Raw(l.o.FS) // revalidate compares with what the descriptor reads
		if err := revalidate(raw, path); err != nil {
			return s, err
		}
	}
	f, err := l.o.FS.Open(path)
	if err != nil {
		return s, err
	}
	s, err = scan(f, number, buf)
	if err = errors.Join(err, f.Close()); err != nil {
		return s, fmt.Errorf("read %s: %w", path, err)
	}
	return s, nil
}

// scan reads a whole segment into buf, growing it if necessary. After an error, the scanner holds
// the part that was read.
func scan(f vfs.File, number uint32, buf []byte) (scanner, error) {
	info, err := f.Stat()
	if err != nil {
		return scanner{number: number}, err
	}
	data := slices.Grow(buf[:0], int(info.Size()))[:info.Size()]
	n, used, err := encfs.ReadFull(f, data)
	return scanner{number: number, data: data[:n], used: used}, err
}

func (l *Log) replaySegment(s *scanner, h Handler) error {
	for {
		at := Position{s.number, uint32(s.at) + recordHeader}
		n, _, body, ok := s.next()
		if !ok || n != l.next {
			if ok {
				s.at = int(at.Offset) - recordHeader
			}
			return nil
		}
		if err := h.Record(Record{Number: n, At: at, Body: body}); err != nil {
			return err
		}
		l.next++
	}
}

// scanner reads the records of a segment.
type scanner struct {
	number uint32
	data   []byte
	used   int // no record starts at or after this offset, because only zeros were stored there
	at     int
}

// next returns the next record and advances past it. ok is false if there is no valid record.
func (s *scanner) next() (n, durable uint64, body []byte, ok bool) {
	rest := s.data[min(s.at, len(s.data)):]
	if len(rest) < recordHeader {
		return 0, 0, nil, false
	}
	size := uint64(binary.LittleEndian.Uint32(rest[4:])) + 8
	if size < recordHeader || size > uint64(len(rest)) ||
		binary.LittleEndian.Uint32(rest) != checksum(s.number, rest[4:size]) {
		return 0, 0, nil, false
	}
	s.at += int(size)
	return binary.LittleEndian.Uint64(rest[8:]), binary.LittleEndian.Uint64(rest[16:]),
		rest[recordHeader:size], true
}

// empty reports whether only zeros remain.
func (s *scanner) empty() bool { return s.at >= s.used }

// maxNumber is an upper bound on record numbers, used to rule out invalid headers.
const maxNumber = 1 << 44

// search looks for valid records after an unreadable position. It returns the highest durable
// number among them, and the number of the record that carries it.
func (s *scanner) search() (n, durable uint64) {
	for s.at+recordHeader <= len(s.data) && s.at < s.used {
		// Check that the header is plausible first. Few offsets pass, so this avoids most checksum
		// computations.
		rest := s.data[s.at:]
		size := uint64(binary.LittleEndian.Uint32(rest[4:])) + 8
		number, said := binary.LittleEndian.Uint64(rest[8:]), binary.LittleEndian.Uint64(rest[16:])
		if size < recordHeader || size > uint64(len(rest)) || said >= number || number > maxNumber {
			s.at++
			continue
		}
		if _, _, _, ok := s.next(); !ok {
			s.at++
			continue
		}
		if said > durable {
			n, durable = number, said
		}
	}
	return n, durable
}
