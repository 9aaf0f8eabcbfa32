package kvfile

import (
	"context"
	"encoding/binary"
	"errors"
	"io"

	"github.com/flotilla-kv/flotilla/internal/rows"
)

// spoolMemory is how much of a pipe a spool holds in memory.
const spoolMemory = 16 << 20

// spool keeps a copy of a pipe, so that it can be verified to its end and then read again. It
// stores numbered chunks in a sorter, whose temporary files are encrypted and have no name.
type spool struct {
	sorter  *rows.Sorter
	written uint64 // chunks
	chunks  rows.Iterator
	rest    []byte
}

func newSpool() *spool {
	return &spool{sorter: rows.NewSorter(rows.SorterConfig{MemoryBytes: spoolMemory})}
}

// Write implements io.Writer.
func (s *spool) Write(b []byte) (int, error) {
	s.written++
	err := s.sorter.Add(rows.Row{Key: binary.BigEndian.AppendUint64(nil, s.written), Value: b})
	if err != nil {
		return 0, err
	}
	return len(b), nil
}

// Read implements io.Reader. REQUIRES: fill has succeeded.
func (s *spool) Read(b []byte) (int, error) {
	for len(s.rest) == 0 {
		chunk, err := s.chunks.Next()
		if err != nil {
			return 0, err
		}
		s.rest = chunk.Value
	}
	n := copy(b, s.rest)
	s.rest = s.rest[n:]
	return n, nil
}

// fill verifies an export while it copies it.
func (s *spool) fill(ctx context.Context, in io.Reader, c lineChecker) (err error) {
	if err = newVerifier(io.TeeReader(in, s), c).drain(); err == nil {
		s.chunks, err = s.sorter.Iterate(ctx)
	}
	return err
}

// close releases the temporary files. It does nothing if s is nil.
func (s *spool) close() (err error) {
	if s == nil {
		return nil
	}
	if s.chunks != nil {
		err = s.chunks.Close()
	}
	return errors.Join(err, s.sorter.Close())
}
