package rows

import (
	"cmp"
	"context"
	"encoding/binary"
	"errors"
	"io"
	"slices"
)

// DefaultSortMemory is the default of SorterConfig.MemoryBytes.
const DefaultSortMemory = 64 << 20

var (
	errClosed = errors.New("the stream of rows is closed")
	errSorted = errors.New("cannot add a row after sorting")
)

// SorterConfig configures a Sorter. The zero value is valid.
type SorterConfig struct {
	// Dir is the directory for spill files. The default is os.TempDir.
	Dir string
	// MemoryBytes limits the rows held in memory, both while they are added and while they are
	// merged. Two rows are always held, whatever their size.
	MemoryBytes int
}

// Sorter is an external merge sort. It sorts rows in memory, spills them as sorted runs when the
// memory limit is reached, and merges the runs. The sort is stable: rows that compare equal are all
// returned, in the order in which they were added. To make the last row of each key win, number the
// rows in Timestamp and read them through Newest.
//
// Spill files are encrypted and have no name; see spillFile. A Sorter is not safe for concurrent
// use, and must be closed.
type Sorter struct {
	cfg    SorterConfig
	packed []byte  // the rows in memory
	index  []entry // one for each of them
	file   *spillFile
	runs   []run // oldest first
	sorted bool
	err    error // sticky, so that a stream never lacks the rows of a failed spill
}

// entry locates a row in Sorter.packed.
type entry struct {
	// abbreviated holds the first 8 key bytes after the prefix that all keys share. It decides most
	// comparisons without a cache miss.
	abbreviated uint64
	offset      int
}

const entryBytes = 16

// NewSorter returns an empty Sorter. It creates no file until it has to spill.
func NewSorter(cfg SorterConfig) *Sorter {
	if cfg.MemoryBytes <= 0 {
		cfg.MemoryBytes = DefaultSortMemory
	}
	return &Sorter{cfg: cfg}
}

// Add copies a row into the sorter.
func (s *Sorter) Add(r Row) error {
	if s.err == nil && s.sorted {
		return errSorted
	}
	size := len(r.Key) + len(r.Value) + MaxOverhead
	if s.err == nil && len(s.packed)+size+(len(s.index)+1)*entryBytes > s.cfg.MemoryBytes {
		s.err = s.spill()
	}
	if s.err != nil {
		return s.err
	}
	if need := len(s.packed) + size; need > cap(s.packed) {
		// Double the buffer, because append would copy a large one many more times.
		room := max(need, min(2*need, s.cfg.MemoryBytes))
		s.packed = append(make([]byte, 0, room), s.packed...)
	}
	s.index = append(s.index, entry{offset: len(s.packed)})
	s.packed = Append(s.packed, r)
	return nil
}

// Sort returns the rows in order. Closing the iterator closes the sorter, and so does an error.
func (s *Sorter) Sort(ctx context.Context) (Iterator, error) {
	it, err := s.Iterate(ctx)
	if err != nil {
		return nil, errors.Join(err, s.Close())
	}
	return owning{it, s}, nil
}

// owning is an iterator that closes its sorter.
type owning struct {
	Iterator
	sorter *Sorter
}

func (o owning) Close() error { return errors.Join(o.Iterator.Close(), o.sorter.Close()) }

// Iterate is like Sort, but leaves the sorter open, so it can be called again for another pass. The
// iterators are independent of each other, and valid until the sorter is closed.
func (s *Sorter) Iterate(ctx context.Context) (Iterator, error) {
	if s.err == nil && !s.sorted {
		s.sorted, s.err = true, s.finish(ctx)
	}
	switch {
	case s.err != nil:
		return nil, s.err
	case s.file == nil:
		return &memoryIterator{s.packed, s.index}, nil
	}
	return s.file.merge(s.runs), nil
}

// Close releases the memory and the disk space. It may be called more than once.
func (s *Sorter) Close() error {
	file := s.file
	*s = Sorter{err: errClosed}
	if file == nil {
		return nil
	}
	return file.close()
}

// finish leaves either sorted rows in memory, or runs that can be merged in one pass.
func (s *Sorter) finish(ctx context.Context) error {
	if s.file == nil {
		s.sortIndex()
		return nil
	}
	err := s.spill()
	s.packed, s.index = nil, nil
	for err == nil && s.fanIn(s.runs) < len(s.runs) {
		err = s.mergePass(ctx)
	}
	return err
}

// fanIn returns how many of the first runs can be merged within the memory limit.
func (s *Sorter) fanIn(runs []run) int {
	memory := 0
	for i, r := range runs {
		if memory += r.maxBlock; memory > s.cfg.MemoryBytes && i >= 2 {
			return i
		}
	}
	return len(runs)
}

// mergePass replaces the runs with fewer and longer ones in a new file. It merges only adjacent
// runs, which keeps the sort stable.
func (s *Sorter) mergePass(ctx context.Context) error {
	next, err := newSpillFile(s.cfg.Dir)
	if err != nil {
		return err
	}
	old, rest := s.file, s.runs
	s.file, s.runs = next, nil
	for len(rest) > 0 && err == nil {
		n := s.fanIn(rest)
		var merged run
		merged, err = next.write(ctx, old.merge(rest[:n]))
		s.runs, rest = append(s.runs, merged), rest[n:]
	}
	return errors.Join(err, old.close())
}

// spill writes the rows in memory as a run.
func (s *Sorter) spill() (err error) {
	if len(s.index) == 0 {
		return nil
	}
	if s.file == nil {
		if s.file, err = newSpillFile(s.cfg.Dir); err != nil {
			return err
		}
	}
	s.sortIndex()
	r, err := s.file.write(context.Background(), &memoryIterator{s.packed, s.index})
	s.runs, s.packed, s.index = append(s.runs, r), s.packed[:0], s.index[:0]
	return err
}

func (s *Sorter) sortIndex() {
	if len(s.index) == 0 {
		return
	}
	shared := s.index[0].row(s.packed).Key
	for _, e := range s.index {
		key, n := e.row(s.packed).Key, 0
		for n < len(shared) && n < len(key) && shared[n] == key[n] {
			n++
		}
		shared = shared[:n]
	}
	for i := range s.index {
		var padded [8]byte
		copy(padded[:], s.index[i].row(s.packed).Key[len(shared):])
		s.index[i].abbreviated = binary.BigEndian.Uint64(padded[:])
	}
	slices.SortFunc(s.index, func(a, b entry) int {
		if a.abbreviated != b.abbreviated {
			return cmp.Compare(a.abbreviated, b.abbreviated)
		}
		return cmp.Or(Compare(a.row(s.packed), b.row(s.packed)), a.offset-b.offset)
	})
}

func (e entry) row(packed []byte) Row {
	r, _, _ := Cut(packed[e.offset:]) // cannot fail: Add encoded it
	return r
}

// memoryIterator returns packed rows in the order of an index.
type memoryIterator struct {
	packed []byte
	rest   []entry
}

func (m *memoryIterator) Next() (Row, error) {
	if len(m.rest) == 0 {
		return Row{}, io.EOF
	}
	r := m.rest[0].row(m.packed)
	m.rest = m.rest[1:]
	return r, nil
}

func (*memoryIterator) Close() error { return nil }
