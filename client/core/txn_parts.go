package core

import (
	"bytes"
	"slices"

	"github.com/flotilla-kv/flotilla/proto/kv"
)

// part is the subset of a transaction's writes that one request locks in one range.
type part struct {
	from, to int // indexes into commit.ops
	sent     bool
	listed   bool // the anchor's staged lock lists it
	// the request was rejected, so the part holds no locks unless a lost attempt acquires them
	// later
	free bool
	last bool // the part is not locked, but written by the request that commits the transaction
}

// maxPartBytes is the default for Config.PartBytes.
const maxPartBytes = 4 << 20

// route returns the cached range for a key, or nil.
func (m *commit) route(key []byte) *entry {
	if e := m.core.cache.find(key, false); e != nil && !e.suspect {
		return e
	}
	return nil
}

// distrust handles a node's report that ops[from:to] spans several ranges. If a single cached
// range contains all those keys, it is marked as suspect.
func (m *commit) distrust(from, to int) { m.core.distrust(m.ops[from].Key, m.ops[to-1].Key) }

// fitsOneRange reports whether the transaction appears to fit into one range and one request.
func (m *commit) fitsOneRange() bool {
	size := 0
	for i := range m.ops {
		size += len(m.ops[i].Key) + len(m.ops[i].Value)
	}
	for i := range m.Reads {
		size += len(m.Reads[i].Key) + len(m.Reads[i].End)
	}
	if len(m.ops) > kv.MaxAtomicOps || len(m.Reads) > kv.MaxAtomicOps ||
		size > m.core.cfg.PartBytes && len(m.ops)+len(m.Reads) > 1 {
		return false
	}
	// A suspect range counts too. A batch that spans ranges makes its first range suspect, so
	// ignoring those would let concurrent commits keep each other in lookups.
	e := m.core.cache.find(m.ops[0].Key, false)
	if e == nil {
		return true // the range is not cached, so optimistically assume that everything fits
	}
	for i := range m.ops {
		if !e.holdsKey(m.ops[i].Key) {
			return false
		}
	}
	for i := range m.Reads {
		r := &m.Reads[i]
		if !e.holdsKey(r.Key) || len(r.End) > 0 && bytes.Compare(r.End, e.end()) > 0 {
			return false
		}
	}
	return true
}

// cut splits ops[from:to] into parts along the cached range boundaries. A part that turns out to
// span ranges is rejected and split again.
func (m *commit) cut(from, to int) {
	var e *entry
	size := 0
	for i := from; i < to; i++ {
		w := &m.ops[i]
		size += len(w.Key) + len(w.Value)
		last := len(m.parts) - 1
		same := i > from && (e == nil && m.route(w.Key) == nil ||
			e != nil && e.holdsKey(w.Key))
		if same && size <= m.core.cfg.PartBytes && i-m.parts[last].from < kv.MaxAtomicOps {
			m.parts[last].to = i + 1
			continue
		}
		e, size = m.route(w.Key), len(w.Key)+len(w.Value)
		m.parts = append(m.parts, &part{from: i, to: i + 1})
	}
}

// readsAreIn reports whether every read is a single key in p's range.
func (m *commit) readsAreIn(p *part) bool {
	e := m.route(m.ops[p.from].Key)
	for i := range m.Reads {
		if r := &m.Reads[i]; e == nil || len(r.End) > 0 || !e.holdsKey(r.Key) {
			return false
		}
	}
	return len(m.Reads) <= kv.MaxAtomicOps
}

// keys returns the anchor, and then the first key of each other part.
func (m *commit) keys() [][]byte {
	keys := append(make([][]byte, 0, len(m.parts)), m.ops[0].Key)
	for _, p := range m.parts {
		if p.from != 0 {
			keys = append(keys, m.ops[p.from].Key)
		}
	}
	return keys
}

// anchorNear makes a key's range the anchor range, if the transaction writes to it.
func (m *commit) anchorNear(key []byte) {
	e := m.route(key)
	if e == nil {
		return
	}
	if i := slices.IndexFunc(m.ops, func(o kv.Op) bool { return e.holdsKey(o.Key) }); i > 0 {
		m.ops = slices.Concat(m.ops[i:], m.ops[:i])
	}
}
