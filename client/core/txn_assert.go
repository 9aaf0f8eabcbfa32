package core

import "github.com/flotilla-kv/flotilla/internal/invariant"

// Assertions for the coordinator's invariants in docs/internals/invariants.md. They run only if
// invariant.Enabled, so they never stop an application.

// assertLocked checks that every write is locked, or is left to the request that commits. Only
// then may the transaction validate its reads or commit.
func (m *commit) assertLocked() {
	if !invariant.Enabled {
		return
	}
	covered := 0
	for _, p := range m.parts {
		invariant.Check(p.last || p.sent && !p.free, "transaction %v lacks lock %d", m.id, p.from)
		covered += p.to - p.from
	}
	invariant.Check(covered == len(m.ops) && len(m.calls) == 0 && m.refused == nil,
		"transaction %v continues with %d of %d writes locked, %d calls in flight and refusal %v",
		m.id, covered, len(m.ops), len(m.calls), m.refused)
}

// assertImplicitCommit checks that a resolver would also find the transaction committed.
func (m *commit) assertImplicitCommit() {
	if !invariant.Enabled {
		return
	}
	m.assertLocked()
	for _, p := range m.parts {
		invariant.Check(p.listed && !p.last, "transaction %v has unlisted lock %d", m.id, p.from)
	}
	invariant.Check(len(m.Reads) == 0 && m.at <= m.staging.limit,
		"transaction %v is acknowledged at %d with limit %d and %d unvalidated reads",
		m.id, m.at, m.staging.limit, len(m.Reads))
}

// assertCannotCommit checks that no resolver can commit a transaction that is reported as failed.
func (m *commit) assertCannotCommit() {
	if invariant.Enabled && m.staging.open {
		invariant.Failf("staged transaction %v releases its locks without an abort record", m.id)
	}
}
