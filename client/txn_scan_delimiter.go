package client

import (
	"bytes"
	"slices"
	"sort"

	"github.com/flotilla-kv/flotilla/proto/kv"
)

// In a transaction, a common prefix is listed because of one key: the first that is stored and not
// deleted by the transaction, or that the transaction has written. The keys beyond that one cannot
// change the row, so they are left out of the read set. A prefix that appears has a new key in the
// part that is validated, and one that vanishes has lost that first key.

// Each prefix that is left out adds a span to the read set. Beyond these limits, a scan's span is
// validated with all its keys.
const (
	maxListedSpans = kv.MaxAtomicOps / 2 // in the transaction, whose commit still fits one request
	maxListedBytes = 64 << 10            // of the keys that bound them, in one scan
)

// listing is the part of a mergedScan that handles common prefixes.
type listing struct {
	delimiter   *kv.Delimiter
	listed      []byte     // the last common prefix
	unread      []kv.Check // the keys on which no row depends, in the order of the scan
	unreadBytes int
}

// prefixRow yields the common prefix of a stored key, unless the transaction has deleted all its
// keys. It returns false if the loop has ended.
func (m *mergedScan) prefixRow(rd Reader, s *scan, yield func(KeyValue, error) bool) bool {
	k := s.stored
	prefix := m.delimiter.CommonPrefix(k)
	if m.bytes += len(k); !m.ownBefore(k, yield) {
		return false
	}
	deleted := len(m.own) > 0 && m.own[0].Delete && bytes.Equal(m.own[0].Key, k)
	if !deleted || bytes.Equal(prefix, m.listed) {
		m.kept = true
		return m.givePrefix(k, prefix, yield)
	}
	m.hide(m.own[0].Key)
	switch first, err := m.firstKey(rd, s, prefix); {
	case err != nil:
		m.last = k
		yield(KeyValue{}, err)
		return false
	case first != nil:
		m.kept = true
		return m.givePrefix(first, prefix, yield)
	}
	return true
}

// firstKey returns the first key with a prefix that the transaction sees, from the deleted stored
// key on, or nil. It consumes the buffered writes with that prefix.
func (m *mergedScan) firstKey(rd Reader, s *scan, prefix []byte) (first []byte, err error) {
	n := sort.Search(len(m.own), func(i int) bool { return !bytes.HasPrefix(m.own[i].Key, prefix) })
	within := scan{
		lo: s.lo, hi: s.hi, flags: s.flags | kv.FlagKeysOnly, limit: 1, withLocks: s.withLocks,
		pageTimeout: s.pageTimeout,
		// The deleted keys are usually the first ones, so one page passes them all.
		spare: n,
	}
	within.narrow(prefix, PrefixEnd(prefix))
	rest := mergedScan{tx: m.tx, own: m.own[:n], limit: 1, reverse: m.reverse, keysOnly: true}
	rest.kept, rest.deletedUntil = m.kept, m.deletedUntil
	rest.run(rd, &within, func(row KeyValue, failed error) bool {
		if err = failed; err == nil {
			first = kv.UserKey(nil, row.Key)
		}
		return false
	})
	m.own, m.quiet, m.deletedUntil = m.own[n:], m.quiet && rest.quiet, rest.deletedUntil
	return first, err
}

// givePrefix yields the common prefix of a key that the transaction sees, unless it already has.
func (m *mergedScan) givePrefix(k, prefix []byte, yield func(KeyValue, error) bool) bool {
	if bytes.Equal(prefix, m.listed) {
		return true
	}
	if m.listed = prefix; len(m.unread) < maxListedSpans && m.unreadBytes < maxListedBytes {
		// The copies keep no page in memory.
		unread := kv.Check{Key: append(bytes.Clone(k), 0), End: PrefixEnd(prefix)}
		if m.reverse {
			unread = kv.Check{Key: bytes.Clone(prefix), End: bytes.Clone(k)}
		}
		if len(unread.Key) <= MaxKeyBytes+1 && bytes.Compare(unread.Key, unread.End) < 0 {
			m.unread, m.unreadBytes = append(m.unread, unread), m.unreadBytes+len(k)+len(prefix)
		}
	}
	return m.give(k, KeyValue{Key: bytes.Clone(prefix[1:]), IsPrefix: true}, yield)
}

// dependsOn returns what remains of the span that a scan has consumed without up to n of the unread
// spans. Those begin within it, or at its end, in the order of the scan.
func (m *mergedScan) dependsOn(seen kv.Check, n int) (spans []kv.Check) {
	unread := m.unread[:min(len(m.unread), max(n, 0))]
	if m.reverse {
		slices.Reverse(unread)
	}
	add := func(key, end []byte) {
		if bytes.Compare(key, end) < 0 {
			spans = append(spans, kv.Check{Key: key, End: end})
		}
	}
	for _, u := range unread {
		add(seen.Key, u.Key)
		seen.Key = u.End
	}
	add(seen.Key, seen.End)
	return spans
}
