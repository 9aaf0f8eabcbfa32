package keyspace

import (
	"bytes"
	"sync"

	"github.com/flotilla-kv/flotilla/ranges/procedure"
)

// A range response includes the total number of keys, even beyond its page. To make counting cheap,
// each key has a name row without a value, written only when the key is created or deleted.

func nameRow(head, key []byte) []byte { return row(head, tagName, key) }

// Counted implements procedure.Interpreter.
func (Interpreter) Counted(head []byte) (start, end []byte) {
	return row(head, tagName), row(head, tagName+1)
}

// nameRows returns the span of the name rows for [key, end).
func nameRows(head, key, end []byte) (from, to []byte) {
	switch {
	case len(end) == 0:
		end = append(bytes.Clone(key), 0)
	case len(end) == 1 && end[0] == 0:
		return nameRow(head, key), row(head, tagName+1)
	}
	return nameRow(head, key), nameRow(head, end)
}

// count returns the number of keys in [key, end).
func (q *query) count(rows procedure.Rows, key, end []byte) int64 {
	return (&txn{statement: &statement{head: q.head}, rows: rows}).count(key, end)
}

// count returns the number of keys in [key, end), including the request's own writes.
func (x *txn) count(key, end []byte) (n int64) {
	from, to := nameRows(x.head, key, end)
	if bytes.Compare(from, to) >= 0 {
		return 0
	}
	if len(x.written) == 0 {
		return x.rows.Count(from, to)
	}
	x.rows.Visit(from, to, func(name, _ []byte) bool {
		if _, own := x.own.Get(name); !own {
			n++
		}
		return true
	})
	first, last := x.ownSpan(from, to)
	return n + int64(last-first)
}

// Counts caches, for each page of a paginated range request, the number of keys that follow it, so
// that the keys are counted only once and not for every page.
type Counts struct {
	mu   sync.Mutex
	left map[pageStart]int64
}

// pageStart identifies a page. Revisions are immutable, so its count never changes.
type pageStart struct {
	head, key, end string
	revision       int64
}

const (
	maxPageStarts = 4096
	// maxPageStartBytes bounds the combined key length of a cached entry.
	maxPageStartBytes = 4096
	// minCachedCount is the smallest count that is worth caching.
	minCachedCount = 256
)

func (c *Counts) get(p pageStart) (left int64, known bool) {
	if c == nil {
		return 0, false
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	left, known = c.left[p]
	return left, known
}

func (c *Counts) set(p pageStart, left int64) {
	if c == nil || left < minCachedCount || len(p.key)+len(p.end) > maxPageStartBytes {
		return
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.left == nil || len(c.left) >= maxPageStarts {
		c.left = map[pageStart]int64{}
	}
	c.left[p] = left
}
