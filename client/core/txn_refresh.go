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
	cached := m.route(reads[0].Key) != nil
	m.call(kv.Request{
		Verb: kv.VerbRefresh, Key: reads[0].Key, End: reads[0].End, Checks: reads[1:],
		Identity: m.id, Timestamp: m.at, ExpectedVersion: m.Since,
	}, m.Deadline, func(r *kv.Response) {
		rest := reads[min(r.ChecksRefreshed()+1, len(reads)):]
		switch {
		case r.Code != kv.CodeOK:
			m.refreshFailed(r, reads)
		case len(rest) > 0 && m.refused == nil:
			if cached { // the range has split, and a node that leads both halves sends no redirect
				m.core.distrust(reads[0].Key, rest[0].Key)
			}
			m.refreshAfterLookup(reads[0].Key, rest)
		}
		m.refreshEnded()
	})
}

// refreshAfterLookup waits for the ranges from a key on, which it would otherwise visit one by one.
func (m *commit) refreshAfterLookup(key []byte, reads []kv.Check) {
	m.pending++
	m.start(&Call{
		Request:  kv.Request{Verb: kv.VerbReadTimestamp, Key: key},
		Deadline: m.Deadline, lookupOnly: true,
	}, func(r *kv.Response) {
		if r.Code != kv.CodeOK {
			m.refreshFailed(r, reads)
		} else if m.refused == nil {
			m.refreshAll(reads)
		}
		m.refreshEnded()
	})
}

func (m *commit) refreshFailed(r *kv.Response, reads []kv.Check) {
	if m.stalled {
		m.TimedOut = true
		m.refuse(&kv.Response{Code: kv.CodeLocked, Message: r.Message})
		return
	}
	m.refuse(r)
	if c := reads[min(max(int(r.Operation), 1), len(reads))-1]; len(c.End) == 0 {
		m.Contended = append(m.Contended, c.Key)
	}
}

func (m *commit) refreshEnded() {
	if m.pending--; m.pending == 0 {
		m.refreshed()
	}
}
