package kvfile

import (
	"bufio"
	"cmp"
	"crypto/sha256"
	"fmt"
	"io"
	"path/filepath"
	"strings"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/cmd/internal/cli"
)

// ExportFormat returns the format that a flag selects or, if that is empty, the file's name.
func ExportFormat(flag, path string) (string, error) {
	switch {
	case flag == "tsv", flag == "" && strings.EqualFold(filepath.Ext(path), ".tsv"):
		return "tsv", nil
	case flag == "jsonl", flag == "":
		return "jsonl", nil
	}
	return "", cli.Usagef("--format %q: the supported formats are tsv and jsonl", flag)
}

// Export writes a header, the rows that scan yields, and their checksum. It returns the number of
// records written. It fails at a row that the format cannot hold.
//
// After a failure, a marker takes the checksum's place, because the reader of a pipe does not see
// the exit code. If out fails too, that is the error returned.
func Export(
	out io.Writer, format string, scan func(each func(client.KeyValue) error) error,
) (records int64, err error) {
	frame, write, sum := FramingFor(format), WriteJSON, sha256.New()
	if format == "tsv" {
		write = writePermanentTSV
	}
	if _, err := fmt.Fprintln(out, frame.Header); err != nil {
		return 0, err
	}
	w := bufio.NewWriterSize(io.MultiWriter(out, sum), cli.OutputBuffer)
	err = scan(func(row client.KeyValue) error {
		if err := write(w, row); err != nil {
			return err
		}
		records++
		return nil
	})
	if err := w.Flush(); err != nil {
		return records, err
	}
	last := frame.Failure
	if err == nil {
		last = frame.TrailerFor(records, sum.Sum(nil))
	}
	_, unwritten := fmt.Fprintln(out, last)
	return records, cmp.Or(unwritten, err)
}

// writePermanentTSV refuses a key with a TTL, which an import would make permanent.
func writePermanentTSV(w *bufio.Writer, row client.KeyValue) error {
	if !row.Expires.IsZero() {
		return fmt.Errorf("the key %.80q has a TTL, which tsv cannot hold: use --format jsonl", row.Key)
	}
	return WriteTSV(w, row)
}
