package procedure

import "bytes"

// RowMap is a map from row keys to values that does not allocate for the few rows of a typical
// procedure. Keys must not be modified once they are set. The zero value is an empty map.
type RowMap[V any] struct {
	n   int
	few [fewRows]struct {
		key   []byte
		value V
	}
	more map[string]V
}

// fewRows covers a put: the head, the key, its name and its lease.
const fewRows = 4

// manyRows is the number of keys above which sizing the map in advance pays.
const manyRows = 64

// Get returns the value for a key, or the zero value and false.
func (m *RowMap[V]) Get(key []byte) (value V, found bool) {
	for i := range m.n {
		if bytes.Equal(m.few[i].key, key) {
			return m.few[i].value, true
		}
	}
	value, found = m.more[string(key)]
	return value, found
}

// Grow is a hint that n more keys will be set.
func (m *RowMap[V]) Grow(n int) {
	if m.more == nil && n > manyRows {
		m.more = make(map[string]V, n)
	}
}

// Set sets the value for a key.
func (m *RowMap[V]) Set(key []byte, value V) {
	for i := range m.n {
		if bytes.Equal(m.few[i].key, key) {
			m.few[i].value = value
			return
		}
	}
	if m.n < fewRows {
		m.few[m.n].key, m.few[m.n].value = key, value
		m.n++
		return
	}
	if m.more == nil {
		m.more = make(map[string]V)
	}
	m.more[string(key)] = value
}
