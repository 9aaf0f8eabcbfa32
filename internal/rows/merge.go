package rows

import (
	"bytes"
	"errors"
	"io"
)

// Merge returns the rows of all sources in order. Rows that compare equal are all returned, those
// of earlier sources first. Closing the result closes the sources.
func Merge(sources ...Iterator) Iterator { return &merger{sources: sources} }

// merger is a k-way merge over a binary heap.
type merger struct {
	sources []Iterator
	heap    []head
	started bool
	err     error // sticky, so that a failed source cannot look like one that ended
}

// head is the next row of a source.
type head struct {
	row    Row
	source int
}

func (h *head) before(o *head) bool {
	if c := Compare(h.row, o.row); c != 0 {
		return c < 0
	}
	return h.source < o.source
}

func (m *merger) Next() (Row, error) {
	switch {
	case m.err != nil:
	case m.started:
		// A source moves only now, because moving invalidates the row that it returned last.
		m.err = m.advance()
	default:
		m.started, m.err = true, m.start()
	}
	if m.err == nil && len(m.heap) == 0 {
		m.err = io.EOF
	}
	if m.err != nil {
		return Row{}, m.err
	}
	return m.heap[0].row, nil
}

func (m *merger) start() error {
	for i, source := range m.sources {
		switch row, err := source.Next(); err {
		case nil:
			m.heap = append(m.heap, head{row, i})
		case io.EOF:
		default:
			return err
		}
	}
	for i := len(m.heap)/2 - 1; i >= 0; i-- {
		m.siftDown(i)
	}
	return nil
}

// advance replaces the smallest row with the next row of its source.
func (m *merger) advance() error {
	switch row, err := m.sources[m.heap[0].source].Next(); err {
	case nil:
		m.heap[0].row = row
	case io.EOF:
		last := len(m.heap) - 1
		m.heap[0], m.heap = m.heap[last], m.heap[:last]
	default:
		return err
	}
	m.siftDown(0)
	return nil
}

func (m *merger) siftDown(i int) {
	h := m.heap
	for child := 2*i + 1; child < len(h); i, child = child, 2*child+1 {
		if child+1 < len(h) && h[child+1].before(&h[child]) {
			child++
		}
		if !h[child].before(&h[i]) {
			return
		}
		h[i], h[child] = h[child], h[i]
	}
}

func (m *merger) Close() (err error) {
	for _, source := range m.sources {
		err = errors.Join(err, source.Close())
	}
	m.sources, m.heap, m.err = nil, nil, errClosed
	return err
}

// Newest returns only the first row of each key, which is its newest version and may be a deletion.
// Closing the result closes the source.
func Newest(source Iterator) Iterator { return &newest{Iterator: source} }

type newest struct {
	Iterator
	key     []byte
	started bool
}

func (n *newest) Next() (Row, error) {
	for {
		row, err := n.Iterator.Next()
		if err != nil {
			return Row{}, err
		}
		if !n.started || !bytes.Equal(row.Key, n.key) {
			n.key, n.started = append(n.key[:0], row.Key...), true
			return row, nil
		}
	}
}

// FromSlice returns an iterator over a list that is already sorted.
func FromSlice(list []Row) Iterator { return &sliceIterator{list} }

type sliceIterator struct{ rest []Row }

func (s *sliceIterator) Next() (Row, error) {
	if len(s.rest) == 0 {
		return Row{}, io.EOF
	}
	row := s.rest[0]
	s.rest = s.rest[1:]
	return row, nil
}

func (*sliceIterator) Close() error { return nil }

// Collect copies all rows of a small stream into memory, and closes the stream.
func Collect(it Iterator) ([]Row, error) {
	var list []Row
	for {
		row, err := it.Next()
		if err == io.EOF {
			return list, it.Close()
		}
		if err != nil {
			return nil, errors.Join(err, it.Close())
		}
		list = append(list, row.Clone())
	}
}
