package loadtest

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"time"
)

// treeCheckTimeout limits the final check, which reads the whole tree.
const treeCheckTimeout = 5 * time.Minute

// close checks the tree after all operations have ended. run is the context from openTree. The
// error is either an ErrWrongData or a failure to read the tree.
func (t *tree) close(run context.Context) (*TreeResult, error) {
	defer t.fail(nil)
	c := treeCheck{tree: t, unmatched: make(map[string]int), names: make(map[string]int64)}
	err := context.Cause(run)
	if !errors.Is(err, ErrWrongData) {
		ctx, cancel := context.WithTimeout(context.WithoutCancel(run), treeCheckTimeout)
		defer cancel()
		err = t.store.View(ctx, c.readAll)
	}
	switch {
	case errors.Is(err, ErrWrongData):
		c.result.Wrong = err.Error()
	case err != nil:
		return nil, fmt.Errorf("final check of the tree failed: %w", err)
	}
	return &c.result, err
}

// treeCheck verifies that entries and inodes refer to each other, and that no file is lost.
type treeCheck struct {
	*tree
	result TreeResult
	// unmatched has the links of which only one end has been read, as the keys of the entry and the
	// inode.
	unmatched map[string]int
	names     map[string]int64 // entries of each kind
}

func (c *treeCheck) readAll(r Reader) error {
	start, end := []byte(c.keys.prefix), []byte(c.keys.prefix+"g") // 'g' follows all hex digits
	for {
		keys, values, err := r.Scan(start, end, fsCheckPage)
		for i := 0; i < len(keys) && err == nil; i++ {
			err = c.add(keys[i], values[i])
		}
		if err != nil {
			return err
		}
		if len(keys) < fsCheckPage {
			return c.verdict()
		}
		start = append(bytes.Clone(keys[len(keys)-1]), 0)
	}
}

func (c *treeCheck) add(key, value []byte) error {
	n := len(c.keys.prefix) + hashedDigits
	switch {
	case len(key) <= n || key[n] != '/': // not part of the tree
	case len(key) > n+1:
		inode, err := c.inodeOf(key, value)
		if err != nil {
			return err
		}
		c.result.Files++
		c.names[string(key[n+1])]++
		c.match(key, inode, 1)
	case len(value) <= fsAttributes:
		c.result.Directories++
	default:
		c.match(value[fsAttributes:], key, -1)
	}
	return nil
}

func (c *treeCheck) match(entry, inode []byte, side int) {
	link := fmt.Sprintf("entry %q and inode %q", entry, inode)
	if c.unmatched[link] += side; c.unmatched[link] == 0 {
		delete(c.unmatched, link)
	}
}

func (c *treeCheck) verdict() error {
	const initial = fsDirectories * fsFiles
	switch {
	case len(c.unmatched) > 0:
		first := slices.Min(slices.Collect(maps.Keys(c.unmatched)))
		return fmt.Errorf("%w: %s do not refer to each other", ErrWrongData, first)
	case c.result.Directories != fsDirectories:
		return fmt.Errorf("%w: found %d directories, expected %d", ErrWrongData, c.result.Directories, fsDirectories)
	case c.names[fixedFile] != initial || c.names[movableFile] != initial:
		return fmt.Errorf("%w: found %d fixed and %d movable files, expected %d of each", ErrWrongData, c.names[fixedFile], c.names[movableFile], initial)
	case c.names[createdFile] < c.created.Load():
		return fmt.Errorf("%w: found %d created files, but %d were acknowledged", ErrWrongData, c.names[createdFile], c.created.Load())
	}
	return nil
}
