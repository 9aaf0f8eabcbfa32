package kvfile

import (
	"bufio"
	"bytes"
	"crypto/sha256"
	"fmt"
	"io"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/cmd/internal/cli"
)

// Export writes the rows that scan yields, plus any header, trailer or failure marker. It returns
// the number of records written.
func Export(
	out *cli.OutFile, format string, checksum bool, scan func(func(client.KeyValue) error) error,
) (records int64, err error) {
	write, err := WriterFor(format)
	if err != nil {
		return 0, err
	}
	frame, sum, lines := FramingFor(format), sha256.New(), &midLineWriter{w: out}
	w := bufio.NewWriterSize(lines, cli.OutputBuffer)
	if checksum {
		if _, err := fmt.Fprintln(lines, frame.Header); err != nil {
			return 0, fmt.Errorf("write: %w", err)
		}
		w.Reset(io.MultiWriter(lines, sum))
	}
	returned := format == "tsv" && !checksum
	err = scan(func(row client.KeyValue) error {
		returned = returned && bytes.HasSuffix(row.Value, []byte{'\r'})
		if err := write(w, row); err != nil {
			return fmt.Errorf("write: %w", err)
		}
		records++
		return nil
	})
	if flushed := w.Flush(); err == nil {
		err = flushed
	}
	switch {
	case err != nil && (records > 0 || checksum):
		// Mark the failure in the output, because a process reading from a pipe does not see the
		// exit code.
		_, _ = fmt.Fprintln(lines, frame.Failure) // err takes precedence
	case err == nil && checksum:
		_, err = fmt.Fprintln(lines, frame.TrailerFor(records, sum.Sum(nil)))
	}
	if flushed := lines.flush(); err == nil {
		err = flushed
	}
	if err == nil && records > 0 && returned {
		err = out.TrimFinalNewline()
	}
	return records, err
}

// atomicWrite is the size of the largest pipe write that is guaranteed to be atomic, even if a
// signal arrives (PIPE_BUF on Linux).
const atomicWrite = 4096

// midLineWriter splits its output so that each write ends just after the first byte of a line, and
// buffers the rest of that line until another one follows. If the export is killed, its output
// therefore ends with an incomplete record, which kv import rejects. The exception is a record
// longer than atomicWrite, which can be truncated anywhere.
type midLineWriter struct {
	w    io.Writer
	held []byte
}

// Write implements io.Writer.
func (m *midLineWriter) Write(b []byte) (int, error) {
	m.held = append(m.held, b...)
	rest := m.held
	for len(rest) > 1 {
		end := bytes.LastIndexByte(rest[:min(len(rest), atomicWrite)-1], '\n')
		if end < 0 {
			end = bytes.IndexByte(rest[:len(rest)-1], '\n')
		}
		if end < 0 {
			break
		}
		n := end + len("\n") + 1
		if _, err := m.w.Write(rest[:n]); err != nil {
			m.held = nil
			return 0, err
		}
		rest = rest[n:]
	}
	m.held = m.held[:copy(m.held, rest)]
	return len(b), nil
}

func (m *midLineWriter) flush() error {
	if len(m.held) == 0 {
		return nil
	}
	_, err := m.w.Write(m.held)
	return err
}
