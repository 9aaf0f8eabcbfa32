package sessions

import (
	"bytes"
	"context"
	"encoding/binary"
	"io"
	"slices"
	"sync"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/rows"
)

// sortMemory limits the memory of an Index. The rest goes to a temporary file.
const sortMemory = 16 << 20

// Index holds attachments in the order of their keys. It is not safe for concurrent use, except
// through cursors, and must be closed.
type Index struct {
	config     rows.SorterConfig
	start, end []byte
	// byKey has a row for each attachment, with the attached key and the attachment's version. Its
	// value is the session's ID.
	byKey  *rows.Sorter
	sorted bool // a cursor has read byKey
	// unresolved has the attachments that are still locks, by attached key. They stay in memory,
	// because only running transactions have any.
	unresolved map[string][]lock

	lookups sync.Mutex // held during each lookup, because cursors share byKey
	cursor  Cursor     // for Find
}

// Replica names the replica in which a lock was found. The zero value is one that has been removed.
type Replica struct{ Range, Node uint64 }

type lock struct {
	row rows.Row
	in  Replica
}

// Cursor is a position in an index. Different cursors may be used concurrently, while no rows are
// added to the index. The zero value is ready for use.
type Cursor struct {
	over *rows.Sorter // that pass reads; nil until the first lookup
	pass rows.Iterator
	next rows.Row // of pass, unless err is set
	err  error
	last []byte // the key that was looked up last
}

// NewIndex returns an empty index for the internal keys in [start, end). An empty tempDir means
// os.TempDir.
func NewIndex(tempDir string, start, end []byte) *Index {
	config := rows.SorterConfig{Dir: tempDir, MemoryBytes: sortMemory}
	return &Index{
		config: config, start: start, end: end,
		byKey: rows.NewSorter(config), unresolved: map[string][]lock{},
	}
}

// Close releases the memory and the temporary file.
func (x *Index) Close() error { return x.byKey.Close() }

// cut is like CutAttachment, but accepts only the keys within the index's bounds.
func (x *Index) cut(row []byte) (session uint64, key []byte, ok bool) {
	session, key, ok = CutAttachment(row)
	return session, key, ok && bytes.Compare(key, x.start) >= 0 && bytes.Compare(key, x.end) < 0
}

// AddUnresolved is like Add for a row that is still a transaction's lock. It keeps row.Key.
func (x *Index) AddUnresolved(row rows.Row, in Replica) {
	if _, key, ok := x.cut(row.Key); ok {
		x.unresolved[string(key)] = append(x.unresolved[string(key)], lock{row, in})
	}
}

// ForgetUnresolved removes a replica's locks on the rows that it still holds, before it is read
// again. The locks of other replicas remain, because they may belong to another history.
func (x *Index) ForgetUnresolved(in Replica, holds func(row []byte) bool) {
	for key, locks := range x.unresolved {
		x.unresolved[key] = slices.DeleteFunc(locks, func(l lock) bool {
			return l.in == in && holds(l.row.Key)
		})
	}
}

// Add records a row if it is an attachment, or the deletion of one. Rows may come in any order, and
// from several histories.
func (x *Index) Add(row rows.Row) error {
	session, key, ok := x.cut(row.Key)
	if !ok {
		return nil
	}
	if x.sorted { // a sorter takes no rows once it has sorted
		sorted, err := x.byKey.Sort(context.Background())
		if x.byKey, x.sorted = rows.NewSorter(x.config), false; err == nil {
			err = rows.Each(sorted, x.byKey.Add)
		}
		if err != nil {
			_ = x.Close() // so that no later lookup can miss an attachment
			return err
		}
	}
	return x.byKey.Add(rows.Row{
		Key: key, Timestamp: row.Timestamp, Deleted: row.Deleted,
		Value: binary.BigEndian.AppendUint64(nil, session),
	})
}

// Match is what an index knows about one version of a key.
type Match struct {
	// Attached is set if the version is attached to Session.
	Attached bool
	Session  uint64
	// Possible is set if a deleted attachment is newer, and so may have applied to the version, or
	// if an unresolved one may commit at it. That matters if the key and the attachments are not
	// from one snapshot.
	Possible bool
	// Latest is the version of the key that was attached last, or 0.
	Latest hlc.Timestamp
}

// Find looks up a version of an internal key. Ascending keys share one pass over the index, and any
// other key starts a new pass.
func (x *Index) Find(ctx context.Context, key []byte, version hlc.Timestamp) (Match, error) {
	return x.FindWith(ctx, &x.cursor, key, version)
}

// FindWith is like Find, with a separate pass for each cursor.
func (x *Index) FindWith(
	ctx context.Context, c *Cursor, key []byte, version hlc.Timestamp,
) (m Match, err error) {
	x.lookups.Lock()
	defer x.lookups.Unlock()
	if c.over != x.byKey || bytes.Compare(key, c.last) <= 0 {
		c.over = nil
		if c.pass, err = x.byKey.Iterate(ctx); err != nil {
			return m, err
		}
		x.sorted, c.over = true, x.byKey
		c.next, c.err = c.pass.Next()
	}
	c.last = append(c.last[:0], key...)
	for ; c.err == nil && bytes.Compare(c.next.Key, key) <= 0; c.next, c.err = c.pass.Next() {
		switch a := c.next; {
		case !bytes.Equal(a.Key, key):
		case a.Deleted:
			m.Possible = m.Possible || version < a.Timestamp
		default:
			if m.Latest = max(m.Latest, a.Timestamp); a.Timestamp == version {
				m.Attached, m.Session = true, binary.BigEndian.Uint64(a.Value)
			}
		}
	}
	for _, l := range x.unresolved[string(key)] {
		// As above, a deletion matters to older versions, and an attachment to the others.
		m.Possible = m.Possible || l.row.Deleted == (version < l.row.Timestamp)
	}
	if c.err == io.EOF {
		return m, nil
	}
	return m, c.err
}

// Mark returns the rows of keys, with those that are attached turned into deletions. It first
// passes each of those to found, unless that is nil. Closing the result closes keys.
func (x *Index) Mark(
	ctx context.Context, keys rows.Iterator, found func(session uint64, row rows.Row) error,
) rows.Iterator {
	return &marked{keys, ctx, x, found}
}

type marked struct {
	rows.Iterator
	ctx   context.Context
	index *Index
	found func(uint64, rows.Row) error
}

func (k *marked) Next() (rows.Row, error) {
	row, err := k.Iterator.Next()
	if err != nil {
		return row, err
	}
	m, err := k.index.Find(k.ctx, row.Key, row.Timestamp)
	if err != nil || !m.Attached {
		return row, err
	}
	if k.found != nil {
		err = k.found(m.Session, row)
	}
	return rows.Row{Key: row.Key, Timestamp: row.Timestamp, Deleted: true}, err
}
