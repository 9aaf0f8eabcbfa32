package loadtest

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"strconv"
	"sync/atomic"
	"time"
)

// The file-system workload stores metadata as JuiceFS does: a key for each inode, and one for each
// directory entry. Inode numbers are hashed, so most operations span ranges.
//
//	PREFIX INODE /        the inode: its entry's key, and attributes
//	PREFIX INODE /NAME    an entry of that directory: the file's inode number
//
// Each directory starts with fixed files, which are looked up, and movable ones, which are renamed
// back and forth between it and the next directory. Clients therefore need no knowledge of the
// tree, and runs can follow each other. Created files sort after both kinds.

const (
	fsDirectories = 256
	fsFiles       = 16 // the initial files of each kind in a directory
	fsPage        = 32 // the entries that a listing reads, with their inodes
	fsAttributes  = 64 // bytes
	// fsCheckPage is the number of keys that the final check reads at once.
	fsCheckPage = 10_000

	fixedFile, movableFile, createdFile = "f", "m", "n"
)

// TreeResult summarizes the final check of the file-system workload.
type TreeResult struct {
	Directories int    `json:"directories"`
	Files       int64  `json:"files"`
	Wrong       string `json:"wrong,omitempty"` // the violation, if any
}

// tree is the file system of a run.
type tree struct {
	store   Interactive
	timeout time.Duration
	keys    keyspace
	created atomic.Int64            // acknowledged in this run
	fail    context.CancelCauseFunc // ends the run
}

// entry returns the key of a directory entry or, if name is empty, of the inode itself.
func (t *tree) entry(inode uint64, name string) []byte {
	return append(append(t.keys.append(nil, inode), '/'), name...)
}

// inodeOf returns the key of the inode that an entry's value refers to.
func (t *tree) inodeOf(entry, value []byte) ([]byte, error) {
	inode, err := strconv.ParseUint(string(value), 10, 64)
	if err != nil {
		return nil, fmt.Errorf("%w: entry %q is missing or holds %q", ErrWrongData, entry, value)
	}
	return t.entry(inode, ""), nil
}

func inodeValue(entry []byte) []byte {
	return append(make([]byte, fsAttributes, fsAttributes+len(entry)), entry...)
}

func (t *tree) link(tx Tx, entry []byte, inode uint64) {
	tx.Put(entry, strconv.AppendUint(nil, inode, 10))
	tx.Put(t.entry(inode, ""), inodeValue(entry))
}

// initialName returns the name of one of a directory's initial files.
func initialName(kind string, directory uint64, i int) string {
	return fmt.Sprintf("%s%d.%d", kind, directory, i)
}

// openTree creates the directories that do not exist yet. The returned context is cancelled on a
// violation.
func openTree(ctx context.Context, c *Config, s Store) (*tree, context.Context, error) {
	store, ok := s.(Interactive)
	if !ok {
		return nil, nil, errors.New("the store does not support transactions")
	}
	t := &tree{store: store, timeout: c.Timeout, keys: keyspace{prefix: c.KeyPrefix}}
	// The directories are created in order, so the last one stands for all.
	call, cancel := context.WithTimeout(ctx, t.timeout)
	complete, err := store.Get(call, t.entry(fsDirectories-1, ""))
	cancel()
	for d := uint64(0); d < fsDirectories && !complete && err == nil; d++ {
		err = t.makeDirectory(ctx, d)
	}
	if err != nil {
		return nil, nil, fmt.Errorf("create directories: %w", err)
	}
	ctx, t.fail = context.WithCancelCause(ctx)
	return t, ctx, nil
}

func (t *tree) makeDirectory(ctx context.Context, d uint64) error {
	ctx, cancel := context.WithTimeout(ctx, t.timeout)
	defer cancel()
	return t.store.Update(ctx, func(tx Tx) error {
		if found, err := tx.Get(t.entry(d, "")); err != nil || found[0] != nil {
			return err
		}
		tx.Put(t.entry(d, ""), inodeValue(nil))
		first := fsDirectories + 2*fsFiles*d
		for i := range fsFiles {
			t.link(tx, t.entry(d, initialName(fixedFile, d, i)), first+uint64(2*i))
			t.link(tx, t.entry(d, initialName(movableFile, d, i)), first+uint64(2*i+1))
		}
		return nil
	})
}

// useTree runs one operation on a random directory.
func (w *worker) useTree(ctx context.Context, o *outcome) (err error) {
	t, d, i := w.tree, w.random.Uint64N(fsDirectories), w.random.IntN(fsFiles)
	w.key = append(w.key[:0], t.entry(d, "")...) // for gap tracking
	update := func(f func(Tx) error) error {
		o.runs = 0
		return t.store.Update(ctx, func(tx Tx) error { o.runs++; return f(tx) })
	}
	switch o.operation {
	case Create:
		inode := rand.Uint64() | 1<<63 // not from the seed, which an earlier run may have used
		o.across = w.gaps.spansRanges([][]byte{w.key, t.entry(inode, "")})
		if err = update(func(tx Tx) error { return t.create(tx, d, inode) }); err == nil {
			t.created.Add(1)
		}
	case Rename:
		err = update(func(tx Tx) error {
			keys, err := t.rename(tx, d, initialName(movableFile, d, i))
			o.across = err == nil && w.gaps.spansRanges(keys)
			return err
		})
	case Lookup:
		err = t.store.View(ctx, func(r Reader) error {
			entries := [][]byte{t.entry(d, initialName(fixedFile, d, i))}
			values, err := r.Get(entries...)
			if err == nil {
				_, err = t.stat(r, entries, values)
			}
			return err
		})
	default:
		err = t.store.View(ctx, func(r Reader) error {
			entries, values, err := r.Scan(t.entry(d, "\x00"), t.entry(d, "\xff"), fsPage)
			if o.rows = len(entries); err == nil {
				_, err = t.stat(r, entries, values)
			}
			return err
		})
	}
	if errors.Is(err, ErrWrongData) {
		t.fail(err)
	}
	return err
}

// stat reads the inodes of directory entries, checks that they refer back, and returns their keys.
func (t *tree) stat(r Reader, entries, values [][]byte) (keys [][]byte, err error) {
	keys = make([][]byte, len(entries))
	for i := range entries {
		if keys[i], err = t.inodeOf(entries[i], values[i]); err != nil {
			return nil, err
		}
	}
	inodes, err := r.Get(keys...)
	for i, inode := range inodes {
		if len(inode) < fsAttributes || !bytes.Equal(inode[fsAttributes:], entries[i]) {
			return nil, fmt.Errorf("%w: inode %q is missing or does not refer to its entry %q", ErrWrongData, keys[i], entries[i])
		}
	}
	return keys, err
}

// create adds a file to a directory, after checking that the directory exists and the name is free.
func (t *tree) create(tx Tx, d, inode uint64) error {
	entry := t.entry(d, createdFile+strconv.FormatUint(inode, 36))
	found, err := tx.Get(t.entry(d, ""), entry)
	switch {
	case err != nil:
		return err
	case found[0] == nil || found[1] != nil:
		return fmt.Errorf("%w: the new entry %q exists, or its directory does not", ErrWrongData, entry)
	}
	t.link(tx, entry, inode)
	return nil
}

// rename moves a file from a directory to the next one, or back. It returns the keys it writes.
func (t *tree) rename(tx Tx, d uint64, name string) (written [][]byte, err error) {
	next := (d + 1) % fsDirectories
	from, to := t.entry(d, name), t.entry(next, name)
	found, err := tx.Get(from, to, t.entry(d, ""), t.entry(next, ""))
	if err != nil {
		return nil, err
	}
	if found[0] == nil {
		from, to, found[0], found[1] = to, from, found[1], nil
	}
	if found[1] != nil || found[2] == nil || found[3] == nil {
		return nil, fmt.Errorf("%w: both %q and %q exist, or one of their directories does not", ErrWrongData, from, to)
	}
	inode, err := t.stat(tx, [][]byte{from}, found[:1])
	if err != nil {
		return nil, err
	}
	tx.Delete(from)
	tx.Put(to, found[0])
	tx.Put(inode[0], inodeValue(to))
	return append(inode, from, to), nil
}
