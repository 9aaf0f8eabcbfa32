package restore

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"io"

	"github.com/flotilla-kv/flotilla/internal/rows"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// sessionSortMemory is the memory of each of the two sorts below.
const sessionSortMemory = 16 << 20

// attachments separates the keys that were attached to sessions from the others. A key is attached
// while its version equals that of its attachment row (see package kv). A bulk load gives every
// page its own version, so such a key would come back as a permanent one: a lock that never
// expires.
//
// Attachment rows are in session order and keys in key order, so the rows are sorted twice: by key
// for the comparison, and then by session for writing.
type attachments struct {
	byKey *rows.Sorter // the attached key and the attachment's version, with the session's ID
	// bySession has each session's row, followed by its attachments with their keys' values.
	bySession *rows.Sorter
}

func newAttachments(tempDir string) *attachments {
	cfg := rows.SorterConfig{Dir: tempDir, MemoryBytes: sessionSortMemory}
	return &attachments{byKey: rows.NewSorter(cfg), bySession: rows.NewSorter(cfg)}
}

func (a *attachments) close() error { return errors.Join(a.byKey.Close(), a.bySession.Close()) }

// add notes a row under kv.SessionPrefix.
func (a *attachments) add(row rows.Row) error {
	id, key, ok := kv.CutSessionKey(row.Key)
	switch {
	case !ok || row.Deleted:
		return nil
	case len(key) == 0:
		return a.bySession.Add(row)
	}
	return a.byKey.Add(rows.Row{
		Key: key, Timestamp: row.Timestamp, Value: binary.BigEndian.AppendUint64(nil, id),
	})
}

// mark returns the rows of user keys, with those of attached keys marked as deleted. It first
// passes each of those to found, with its session.
func (a *attachments) mark(
	ctx context.Context, keys rows.Iterator, found func(session uint64, row rows.Row) error,
) (rows.Iterator, error) {
	byKey, err := a.byKey.Iterate(ctx)
	if err != nil {
		return nil, errors.Join(err, keys.Close())
	}
	m := &marked{keys: keys, byKey: byKey, found: found}
	m.next, m.err = byKey.Next()
	return m, nil
}

// keep saves an attached key for writeSessions.
func (a *attachments) keep(session uint64, row rows.Row) error {
	return a.bySession.Add(rows.Row{Key: kv.AttachedKey(session, row.Key), Value: row.Value})
}

// marked joins user keys with their attachments.
type marked struct {
	keys, byKey rows.Iterator
	found       func(uint64, rows.Row) error
	next        rows.Row // of byKey, unless err is set
	err         error
}

// Next implements rows.Iterator.
func (m *marked) Next() (rows.Row, error) {
	row, err := m.keys.Next()
	if err != nil {
		return row, err
	}
	for m.err == nil && rows.Compare(m.next, row) < 0 {
		m.next, m.err = m.byKey.Next()
	}
	switch {
	case m.err != nil && !errors.Is(m.err, io.EOF):
		return rows.Row{}, m.err
	case m.err != nil || m.next.Timestamp != row.Timestamp || !bytes.Equal(m.next.Key, row.Key):
		return row, nil
	}
	err = m.found(binary.BigEndian.Uint64(m.next.Value), row)
	return rows.Row{Key: row.Key, Timestamp: row.Timestamp, Deleted: true}, err
}

// Close implements rows.Iterator.
func (m *marked) Close() error { return errors.Join(m.keys.Close(), m.byKey.Close()) }
