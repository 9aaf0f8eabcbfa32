package kvfile

import (
	"bufio"
	"bytes"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"hash"
	"io"
)

// Truncated exports are detected as follows:
//
//   - An export must begin with a header and end with a matching trailer (see framing). An empty
//     input counts as one that was cut off before its first byte.
//   - Exports of earlier releases may have neither. They have ascending keys and end every line
//     with a newline. If such a file ends mid-line, it was probably truncated. Truncation between
//     two lines leaves a valid, shorter file and cannot be detected.
//
// Users and scripts also write sorted files without a final newline. Only a JSON record shows that
// it is whole, so any other such file needs --no-verify.

// VerifyError reports a truncated or corrupt export.
type VerifyError struct{ text string }

// Error implements error.
func (e *VerifyError) Error() string { return e.text }

func verifyErrorf(format string, args ...any) error {
	return &VerifyError{fmt.Sprintf(format, args...)}
}

// lineChecker verifies an export line by line.
type lineChecker interface {
	// check returns the bytes to pass to the parser in place of line. Only the last line can lack a
	// newline. Once check returns errNoExport, the checker is not called again.
	check(number int64, line []byte) ([]byte, error)
	// end is called after the last line.
	end(lines int64) error
}

// errNoExport means that kv export did not write the input, so there is nothing to verify.
var errNoExport = errors.New("not an export")

// verifier is a reader that returns each line only after its checker has accepted it, so that a
// truncated record never reaches the parser.
type verifier struct {
	in      *bufio.Reader
	checker lineChecker // nil once the rest of the input needs no checks
	lines   int64
	pending []byte
	err     error
}

func newVerifier(in io.Reader, c lineChecker) *verifier {
	return &verifier{in: bufio.NewReaderSize(in, chunkBytes), checker: c}
}

// Read implements io.Reader.
func (v *verifier) Read(b []byte) (int, error) {
	for len(v.pending) == 0 {
		switch {
		case v.err != nil:
			return 0, v.err
		case v.checker == nil:
			return v.in.Read(b)
		}
		v.pending, v.err = v.next()
	}
	n := copy(b, v.pending)
	v.pending = v.pending[n:]
	return n, nil
}

func (v *verifier) next() ([]byte, error) {
	line, err := readLine(v.in, '\n')
	if errors.Is(err, io.EOF) {
		if err := v.checker.end(v.lines); err != nil {
			return nil, err
		}
	}
	if err != nil {
		return nil, err
	}
	v.lines++
	out, err := v.checker.check(v.lines, line)
	if errors.Is(err, errNoExport) {
		v.checker = nil
		return line, nil
	}
	return out, err
}

// drain checks the input without parsing it.
func (v *verifier) drain() error {
	for v.checker != nil {
		if _, err := v.next(); errors.Is(err, io.EOF) {
			break
		} else if errors.Is(err, errLongLine) {
			return &MalformedError{v.lines + 1, err}
		} else if err != nil {
			return err
		}
	}
	return nil
}

// checksumChecker verifies one or more concatenated exports with checksums. It replaces headers and
// trailers with blank lines to preserve line numbers.
type checksumChecker struct {
	framing
	lenient bool      // --no-verify
	sum     hash.Hash // nil outside an export
	records int64
	crlf    bool // the header ends with CRLF
	buffer  []byte
}

// restoreEnding undoes a conversion to CRLF. A tsv value may end with a carriage return, so there
// the header shows whether one was added. The checksum fails if that guess is wrong.
func (c *checksumChecker) restoreEnding(line []byte) []byte {
	text, found := bytes.CutSuffix(line, []byte("\r\n"))
	if !found || c.format == "tsv" && !c.crlf && bytes.IndexByte(text, '\t') >= 0 {
		return line
	}
	c.buffer = append(append(c.buffer[:0], text...), '\n')
	return c.buffer
}

func (c *checksumChecker) check(number int64, saved []byte) (out []byte, err error) {
	line := c.restoreEnding(saved)
	text, terminated := bytes.CutSuffix(line, []byte{'\n'})
	out = []byte{'\n'}
	switch {
	case string(text) == c.Failure:
		err = verifyErrorf("line %d is a marker showing that the export failed, so data is missing: export again, or use --no-verify to import the rest", number)
	case !terminated && !c.isTrailer(text):
		out, err = nil, truncatedAt(number-1)
	case c.isHeader(text):
		if c.sum != nil {
			err = truncatedAt(number - 1)
		}
		c.sum, c.records, c.crlf = sha256.New(), 0, len(saved) > len(line)
	case c.sum == nil && !blank(text):
		out, err = line, verifyErrorf("line %d follows the export's checksum: remove it, or use --no-verify to import it too", number)
	case c.sum == nil:
	case !c.isTrailer(text):
		c.sum.Write(line)
		c.records++
		out = line
	default:
		text = bytes.TrimSuffix(text, []byte{'\r'})
		if want := c.TrailerFor(c.records, c.sum.Sum(nil)); !terminated && len(text) < len(want) {
			err = truncatedAt(number - 1)
		} else if string(text) != want {
			err = verifyErrorf("the export does not match its checksum on line %d: copy or export it again, or use --no-verify if you have edited it", number)
		}
		c.sum = nil
	}
	if err != nil && !c.lenient {
		return nil, err
	}
	return out, nil
}

func (c *checksumChecker) end(lines int64) error {
	switch {
	case c.lenient:
	case lines == 0:
		return verifyErrorf("the input is empty, as after a failed export or copy: repeat that, or use --no-verify if it has no records")
	case c.sum != nil:
		return truncatedAt(lines)
	}
	return nil
}

func truncatedAt(lines int64) error {
	return verifyErrorf("the export is truncated after line %d, and its checksum is missing: copy or export it again, or use --no-verify to import the complete lines", lines)
}

// newlineChecker checks that an input that looks like an export ends with a newline.
type newlineChecker struct {
	exact bool // the input is read byte for byte, whatever it looks like

	json    bool
	lastKey []byte
	plain   bool // at least one line does not end with a carriage return
}

func (c *newlineChecker) check(number int64, line []byte) ([]byte, error) {
	text, terminated := bytes.CutSuffix(line, []byte{'\n'})
	if number == 1 {
		c.json = bytes.HasPrefix(text, []byte(`{"key`)) && bytes.IndexByte(text, '\t') < 0
	}
	format, parse := "tsv", parseTSV
	if c.json {
		format, parse = "jsonl", parseJSON
	}
	switch frame := FramingFor(format); {
	case string(text) == frame.Failure:
		return nil, verifyErrorf("line %d is a marker showing that the export failed, so data is missing: export again, or remove that line to import the rest", number)
	case frame.isTrailer(text):
		return nil, verifyErrorf("line %d is the checksum of an export whose beginning is missing: copy or export it again, or remove that line to import the rest", number)
	}
	windows := number > 1 && !c.plain && !c.exact
	c.plain = c.plain || !bytes.HasSuffix(text, []byte{'\r'})
	key, _, err := parse(text)
	switch {
	case err != nil && !terminated && number > 1 && !blank(text) && c.isCutRecord(text):
		return nil, verifyErrorf("line %d is not a complete record and has no newline, so the file seems to be a truncated export: copy or export it again, or correct that line", number)
	case err != nil && (terminated || number == 1 && !errors.Is(err, errEscape)),
		err == nil && bytes.Compare(c.lastKey, key) >= 0:
		return nil, errNoExport
	case terminated:
		c.lastKey = append(c.lastKey[:0], key...)
	case !c.plain:
		// every line ends with CR, so the export omitted the final newline to differ from CRLF
	case windows && !c.json:
		// spreadsheets end all lines but the last with CRLF, and are not taken for exports
	case !c.json || err != nil:
		return nil, verifyErrorf("line %d has no newline at its end, so the file seems to be a truncated export: copy or export it again; if it is complete, add the newline or use --no-verify", number)
	}
	return line, nil
}

// isCutRecord reports whether a malformed line could be the beginning of a record.
func (c *newlineChecker) isCutRecord(text []byte) bool {
	if c.json {
		err := json.NewDecoder(bytes.NewReader(text)).Decode(new(any))
		return errors.Is(err, io.ErrUnexpectedEOF)
	}
	return bytes.IndexByte(text, '\t') < 0
}

func (*newlineChecker) end(int64) error { return nil }
