package sessions

import (
	"bytes"
	"context"
	"encoding/binary"
	"io"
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
	// value is the session's ID, or empty if the attachment is deleted or unresolved.
	byKey  *rows.Sorter
	sorted bool // a cursor has read byKey

	lookups sync.Mutex // held during each lookup, because cursors share byKey
	cursor  Cursor     // for Find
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
	return &Index{config: config, start: start, end: end, byKey: rows.NewSorter(config)}
}

// Close releases the memory and the temporary file.
func (x *Index) Close() error { return x.byKey.Close() }

// Add records a row if it is an attachment, or the deletion of one. Rows may come in any order, and
// from several histories.
func (x *Index) Add(row rows.Row) error { return x.add(row, true) }

// AddUnresolved is like Add for a row that is still a transaction's lock.
func (x *Index) AddUnresolved(row rows.Row) error { return x.add(row, false) }

func (x *Index) add(row rows.Row, resolved bool) error {
	session, key, ok := CutAttachment(row.Key)
	if !ok || bytes.Compare(key, x.start) < 0 || bytes.Compare(key, x.end) >= 0 {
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
	entry := rows.Row{Key: key, Timestamp: row.Timestamp, Deleted: row.Deleted}
	if resolved {
		entry.Value = binary.BigEndian.AppendUint64(nil, session)
	}
	return x.byKey.Add(entry)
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
		case len(a.Value) == 0:
			m.Possible = m.Possible || version >= a.Timestamp
		default:
			if m.Latest = max(m.Latest, a.Timestamp); a.Timestamp == version {
				m.Attached, m.Session = true, binary.BigEndian.Uint64(a.Value)
			}
		}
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
