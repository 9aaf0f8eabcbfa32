// Package interval indexes spans of keys, to find those that contain a key.
//
// It is an interval tree on a treap. None of the linked libraries has one: a B-tree cannot be
// augmented from outside, and a map from regions to their spans is quadratic if the spans nest.
package interval

import (
	"bytes"
	"cmp"
	"sort"
)

// Entry is a span in an Index.
type Entry[T any] struct {
	value       T
	start, end  []byte
	number      uint64 // orders equal starts, and determines the priority
	maxEnd      []byte // of the subtree
	left, right *Entry[T]
}

// Index holds spans with values. The zero value is empty. Its order depends only on the sequence of
// calls. It is not safe for concurrent use, and visitors must not modify it.
type Index[T any] struct {
	root  *Entry[T]
	added uint64
	count int
}

// Len returns the number of spans.
func (x *Index[T]) Len() int { return x.count }

// Add adds [start, end), whose slices must not be modified. An empty end means no upper bound.
func (x *Index[T]) Add(start, end []byte, value T) *Entry[T] {
	x.added++
	x.count++
	e := &Entry[T]{value: value, start: start, end: end, number: x.added, maxEnd: end}
	below, above := x.root.split(e)
	x.root = join(join(below, e), above)
	return e
}

// Remove removes an entry that Add has returned. It does nothing if the entry is already removed.
func (x *Index[T]) Remove(e *Entry[T]) { x.root = x.without(x.root, e) }

func (x *Index[T]) without(n, e *Entry[T]) *Entry[T] {
	switch {
	case n == nil:
		return nil
	case n == e:
		x.count--
		n, e.left, e.right = join(e.left, e.right), nil, nil
		return n
	case n.before(e):
		n.right = x.without(n.right, e)
	default:
		n.left = x.without(n.left, e)
	}
	return n.update()
}

// Containing visits each span that contains any of the sorted keys, once. It visits them by their
// starts, and then in the order of Add.
func (x *Index[T]) Containing(keys [][]byte, visit func(T)) { x.root.containing(keys, visit) }

func (n *Entry[T]) containing(keys [][]byte, visit func(T)) {
	for ; n != nil && len(keys) > 0 && isBelow(keys[0], n.maxEnd); n = n.right {
		n.left.containing(keys, visit)
		keys = keys[sort.Search(len(keys), func(i int) bool {
			return bytes.Compare(keys[i], n.start) >= 0
		}):]
		if len(keys) > 0 && isBelow(keys[0], n.end) {
			visit(n.value)
		}
	}
}

// All visits every span, in the order of Containing.
func (x *Index[T]) All(visit func(T)) { x.root.all(visit) }

func (n *Entry[T]) all(visit func(T)) {
	for ; n != nil; n = n.right {
		n.left.all(visit)
		visit(n.value)
	}
}

func isBelow(key, end []byte) bool { return len(end) == 0 || bytes.Compare(key, end) < 0 }

func (n *Entry[T]) before(o *Entry[T]) bool {
	return cmp.Or(bytes.Compare(n.start, o.start), cmp.Compare(n.number, o.number)) < 0
}

// priority scrambles the entry's number, with the finalizer of SplitMix64.
func (n *Entry[T]) priority() uint64 {
	h := (n.number ^ n.number>>30) * 0xbf58476d1ce4e5b9
	h = (h ^ h>>27) * 0x94d049bb133111eb
	return h ^ h>>31
}

func (n *Entry[T]) update() *Entry[T] {
	n.maxEnd = n.end
	for _, child := range [...]*Entry[T]{n.left, n.right} {
		if child != nil && len(n.maxEnd) > 0 && isBelow(n.maxEnd, child.maxEnd) {
			n.maxEnd = child.maxEnd
		}
	}
	return n
}

// split divides a subtree at an entry that it does not hold.
func (n *Entry[T]) split(at *Entry[T]) (below, above *Entry[T]) {
	switch {
	case n == nil:
		return nil, nil
	case n.before(at):
		n.right, above = n.right.split(at)
		return n.update(), above
	}
	below, n.left = n.left.split(at)
	return below, n.update()
}

// join combines two subtrees, of which all of the first precedes the second.
func join[T any](below, above *Entry[T]) *Entry[T] {
	switch {
	case below == nil || above == nil:
		return cmp.Or(below, above)
	case below.priority() > above.priority():
		below.right = join(below.right, above)
		return below.update()
	}
	above.left = join(below, above.left)
	return above.update()
}
