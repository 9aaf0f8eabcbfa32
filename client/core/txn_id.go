package core

import (
	"bytes"
	"math/bits"
	"slices"

	"github.com/flotilla-kv/flotilla/proto/kv"
)

// newID returns a new ID for the transaction.
func (m *commit) newID() kv.Identity {
	c := m.core
	c.nextSequence++
	if r := m.Request; r.Hash != 0 {
		// Other clients deliver the same request, so the sequence must tell them apart.
		sequence := bits.Reverse64(c.cfg.Client) + c.nextSequence
		return kv.Identity{Client: r.Hash, Sequence: sequence, Floor: max(c.stamp, r.Issued)}
	}
	return kv.Identity{Client: c.cfg.Client, Sequence: c.nextSequence, Floor: c.stamp}
}

// markGuard marks the write that guards the request, if any. It returns false if that is missing.
func (m *commit) markGuard() bool {
	if m.Request.Hash == 0 {
		return true
	}
	i := slices.IndexFunc(m.ops, func(o kv.Op) bool { return bytes.Equal(o.Key, m.Request.Key) })
	if i >= 0 {
		m.ops[i].Issued = m.Request.Issued
	}
	return i >= 0
}
