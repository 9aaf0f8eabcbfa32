package rows

import (
	"cmp"
	"context"
	"crypto/aes"
	"crypto/cipher"
	"crypto/rand"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"os"
	"slices"

	"github.com/flotilla-kv/flotilla/internal/readonly"
)

const (
	// blockBytes is the size at which a block of a spill file ends.
	blockBytes = 64 << 10
	// lengthBytes is the size of the length that precedes each block.
	lengthBytes = 8
)

var errDamaged = errors.New("the data has changed since it was written")

// spillFile holds sorted runs, each a sequence of blocks of packed rows.
//
// The rows may come from an encrypted backup, so they must not be left on a disk. The file is
// unlinked before anything is written, so the system frees it however the process ends. Its blocks
// are encrypted with a key that exists only in memory, which makes the freed space unreadable and
// also detects damage. A block's nonce is its offset, which is never written twice.
type spillFile struct {
	dir  string
	file *os.File
	aead cipher.AEAD
	size int64
	// linked is set on systems that cannot unlink an open file. It is removed when it is closed.
	linked bool
}

// run is a sorted part of a spill file.
type run struct {
	start, end int64
	maxBlock   int // the memory needed to read it
}

func newSpillFile(dir string) (*spillFile, error) {
	f := &spillFile{dir: cmp.Or(dir, os.TempDir())}
	var key [32]byte
	rand.Read(key[:])
	block, err := aes.NewCipher(key[:])
	if err == nil {
		f.aead, err = cipher.NewGCM(block)
	}
	if err == nil {
		f.file, err = os.CreateTemp(f.dir, "flotilla-sort-")
	}
	if err != nil {
		return nil, readonly.Explain(f.writeError(err))
	}
	f.linked = os.Remove(f.file.Name()) != nil
	return f, nil
}

func (f *spillFile) writeError(err error) error {
	return fmt.Errorf("cannot write temporary data for sorting in %s: %w; set TMPDIR to a writable directory with enough space", f.dir, err)
}

func (f *spillFile) close() error {
	err := f.file.Close()
	if f.linked {
		err = errors.Join(err, os.Remove(f.file.Name()))
	}
	return err
}

func nonceAt(offset int64) []byte {
	return binary.BigEndian.AppendUint64(make([]byte, 4, 12), uint64(offset))
}

// write appends the rows of a sorted stream as one run.
func (f *spillFile) write(ctx context.Context, source Iterator) (run, error) {
	r := run{start: f.size, end: f.size}
	block := make([]byte, lengthBytes, 2*blockBytes)
	for {
		row, err := source.Next()
		if err != nil && err != io.EOF {
			return r, err
		}
		last := err == io.EOF
		if !last {
			block = Append(block, row)
		}
		if len(block) >= blockBytes || last && len(block) > lengthBytes {
			if err := cmp.Or(ctx.Err(), f.writeBlock(block)); err != nil {
				return r, err
			}
			r.end, r.maxBlock = f.size, max(r.maxBlock, len(block)+f.aead.Overhead())
			block = block[:lengthBytes]
		}
		if last {
			return r, nil
		}
	}
}

// writeBlock encrypts and appends a block, which begins with space for its length.
func (f *spillFile) writeBlock(block []byte) error {
	block = slices.Grow(block, f.aead.Overhead())
	block = f.aead.Seal(block[:lengthBytes], nonceAt(f.size), block[lengthBytes:], nil)
	binary.BigEndian.PutUint64(block, uint64(len(block)-lengthBytes))
	if _, err := f.file.WriteAt(block, f.size); err != nil {
		return f.writeError(err)
	}
	f.size += int64(len(block))
	return nil
}

// merge returns the rows of some runs in order.
func (f *spillFile) merge(runs []run) Iterator {
	sources := make([]Iterator, len(runs))
	for i, r := range runs {
		sources[i] = &runIterator{file: f, run: r}
	}
	return Merge(sources...)
}

// runIterator reads a run, one block at a time.
type runIterator struct {
	file   *spillFile
	run    run // start advances
	buffer []byte
	rest   []byte // the unread rows of the block
}

func (it *runIterator) Next() (row Row, err error) {
	if len(it.rest) == 0 {
		if it.run.start == it.run.end {
			it.buffer = nil
			return Row{}, io.EOF
		}
		if err := it.readBlock(); err != nil {
			// Do not wrap the error: a truncated file must not look like the end of the stream.
			return Row{}, fmt.Errorf("cannot read temporary data for sorting in %s: %v", it.file.dir, err)
		}
	}
	row, it.rest, err = Cut(it.rest)
	return row, err
}

func (it *runIterator) readBlock() (err error) {
	if it.buffer == nil {
		it.buffer = make([]byte, it.run.maxBlock)
	}
	f, at := it.file, it.run.start
	if _, err := f.file.ReadAt(it.buffer[:lengthBytes], at); err != nil {
		return err
	}
	length := binary.BigEndian.Uint64(it.buffer)
	if length > uint64(len(it.buffer)) {
		return errDamaged
	}
	block := it.buffer[:length]
	if _, err := f.file.ReadAt(block, at+lengthBytes); err != nil {
		return err
	}
	if it.rest, err = f.aead.Open(block[:0], nonceAt(at), block, nil); err != nil {
		return errDamaged
	}
	it.run.start += lengthBytes + int64(length)
	return nil
}

func (*runIterator) Close() error { return nil }
