package keyspace

import (
	"bytes"
	"slices"
	"sort"

	"github.com/tidwall/btree"

	"github.com/flotilla-kv/flotilla/ranges/procedure"
)

// maxWriteBytes bounds the rows of a request. It leaves room for a usual head row.
const maxWriteBytes = procedure.MaxWriteBytes - 64<<10

// writeBuffer holds the rows that a request has written so far.
type writeBuffer struct {
	written []procedure.Row       // in the order of their first writes
	own     procedure.RowMap[int] // index of each row in written
	// sorted is like own, but ordered and without deletions. It is nil until the request reads a
	// span after a write, which few do.
	sorted *btree.Map[string, int]

	writtenBytes int // the sum of procedure.Row.Bytes
}

// grow makes room for n more rows, and the head.
func (b *writeBuffer) grow(n int) {
	b.written = slices.Grow(b.written, n+1)
	b.own.Grow(n)
}

func (b *writeBuffer) write(r procedure.Row) {
	i, again := b.own.Get(r.Key)
	if b.writtenBytes += r.Bytes(); again {
		b.writtenBytes -= b.written[i].Bytes()
		b.written[i] = r
	} else {
		if b.written == nil {
			b.written = make([]procedure.Row, 0, rowsPerKey+1) // and the head
		}
		i, b.written = len(b.written), append(b.written, r)
		b.own.Set(r.Key, i)
	}
	if b.sorted != nil {
		b.index(i)
	}
}

func (b *writeBuffer) index(i int) {
	if r := &b.written[i]; r.Delete {
		b.sorted.Delete(string(r.Key))
	} else {
		b.sorted.Set(string(r.Key), i)
	}
}

// ownSpan returns the ranks [first, last) of the rows in [from, to) that were written and not
// deleted. Ranks are valid until the next write.
func (b *writeBuffer) ownSpan(from, to []byte) (first, last int) {
	if len(b.written) == 0 {
		return 0, 0
	}
	if b.sorted == nil {
		b.sorted = &btree.Map[string, int]{}
		for i := range b.written {
			b.index(i)
		}
	}
	rank := func(key []byte) int {
		return sort.Search(b.sorted.Len(), func(i int) bool {
			return bytes.Compare(b.ownAt(i).Key, key) >= 0
		})
	}
	return rank(from), rank(to)
}

// ownAt returns the row with a rank from ownSpan.
func (b *writeBuffer) ownAt(rank int) *procedure.Row {
	_, i, _ := b.sorted.GetAt(rank)
	return &b.written[i]
}
