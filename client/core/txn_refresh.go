package core

import (
	"bytes"

	"github.com/flotilla-kv/flotilla/proto/kv"
)

// maxRefreshBytes limits the keys of one refresh request.
const maxRefreshBytes = 256 << 10

// refresh validates the reads that no lock covers.
func (m *commit) refresh() {
	m.assertLocked()
	one := len(m.ops) == 0 && len(m.Reads) == 1 && len(m.Reads[0].End) == 0
	if one && !m.Chosen && !m.Verify || len(m.Reads) == 0 {
		// nothing to validate: at most one key was read, at a timestamp chosen by its leader
		m.refreshed()
		return
	}
	m.pending = 1 // keeps the commit from advancing until all requests are sent
	m.refreshAll(m.Reads)
	m.refreshEnded()
}

// refreshAll sends one request for the reads in each cached range.
func (m *commit) refreshAll(reads []kv.Check) {
	for len(reads) > 0 {
		n := m.sameRange(reads)
		m.refreshSome(reads[:n])
		reads = reads[n:]
	}
}

// sameRange returns how many of the leading reads one request can validate. If their range is not
// cached, it assumes that they are all in one; the response tells how many were.
func (m *commit) sameRange(reads []kv.Check) (n int) {
	e, size := m.route(reads[0].Key), 0
	for _, c := range reads[:min(len(reads), kv.MaxRefreshChecks+1)] {
		size += len(c.Key) + len(c.End)
		if size > maxRefreshBytes ||
			e != nil && (!e.holdsKey(c.Key) || bytes.Compare(c.End, e.end()) > 0) {
			break
		}
		n++
	}
	return max(n, 1)
}

func (m *commit) refreshSome(reads []kv.Check) {
	m.pending++
	m.call(kv.Request{
		Verb: kv.VerbRefresh, Key: reads[0].Key, End: reads[0].End, Checks: reads[1:],
		Identity: m.id, Timestamp: m.at, ExpectedVersion: m.Since,
	}, m.Deadline, func(r *kv.Response) {
		switch {
		case r.Code == kv.CodeOK && m.refused == nil:
			m.refreshAll(reads[min(r.ChecksRefreshed()+1, len(reads)):])
		case r.Code != kv.CodeOK && m.stalled:
			m.TimedOut = true
			m.refuse(&kv.Response{Code: kv.CodeLocked, Message: r.Message})
		case r.Code != kv.CodeOK:
			m.refuse(r)
			if c := reads[min(max(int(r.Operation), 1), len(reads))-1]; len(c.End) == 0 {
				m.Contended = append(m.Contended, c.Key)
			}
		}
		m.refreshEnded()
	})
}

func (m *commit) refreshEnded() {
	if m.pending--; m.pending == 0 {
		m.refreshed()
	}
}
