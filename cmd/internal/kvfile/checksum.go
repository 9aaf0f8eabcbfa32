package kvfile

import (
	"bytes"
	"fmt"
	"io"
	"strings"

	"golang.org/x/text/encoding/unicode"
	"golang.org/x/text/transform"
)

// framing holds the marker lines of an export, which has a header before the records and a trailer
// after them. The header tells the import to expect a trailer, so truncation at any byte is
// detected. The trailer holds the record count and the SHA-256 of the record lines. Neither line is
// a valid record, so data cannot be mistaken for a marker.
type framing struct {
	format  string
	Header  string // without the newline
	trailer string // the text before the number of records
	layout  string // format string for the rest of the trailer
	Failure string // last line of a failed export
}

// FramingFor returns the framing for the format "tsv" or "jsonl".
func FramingFor(format string) framing {
	if format == "jsonl" {
		return framing{
			format:  format,
			Header:  `{"flotilla_export":"begin"}`,
			trailer: `{"flotilla_export":"end","records":`,
			layout:  `%d,"sha256":"%x"}`,
			Failure: `{"flotilla_export":"failed"}`,
		}
	}
	return framing{
		format:  format,
		Header:  "# flotilla export begin",
		trailer: "# flotilla export end records=",
		layout:  "%d sha256=%x",
		Failure: "# flotilla export failed",
	}
}

var framings = []framing{FramingFor("tsv"), FramingFor("jsonl")}

// withoutMark drops a byte-order mark, and decodes the UTF-16 that it may announce. Editors and
// PowerShell save an export in these ways.
func withoutMark(in io.Reader) io.Reader {
	return transform.NewReader(in, unicode.BOMOverride(transform.Nop))
}

// headerBytes is enough for a header in UTF-16, with its line ending.
const headerBytes = 128

// detectFraming returns the framing whose header is the first line of head. If head is the whole
// input, it also accepts a header that is cut off, at any byte.
func detectFraming(head []byte, whole bool) (f framing, ok bool) {
	text, _ := io.ReadAll(withoutMark(bytes.NewReader(head[:min(len(head), headerBytes)])))
	first, _, ended := bytes.Cut(text, []byte{'\n'})
	for _, f := range framings {
		if f.isHeader(first) || whole && !ended && strings.HasPrefix(f.Header, string(first)) {
			return f, true
		}
	}
	return framing{}, false
}

// isHeader reports whether line is the header. It accepts what an editor adds: a carriage return,
// and a byte-order mark, which is inside the input if several files were concatenated.
func (f framing) isHeader(line []byte) bool {
	line = bytes.TrimPrefix(line, []byte(byteOrderMark))
	return string(bytes.TrimSuffix(line, []byte{'\r'})) == f.Header
}

// isTrailer reports whether line is a trailer. A line that contains a tab is not a trailer but a
// tsv record whose key happens to start with the same text.
func (f framing) isTrailer(line []byte) bool {
	return bytes.HasPrefix(line, []byte(f.trailer)) && bytes.IndexByte(line, '\t') < 0
}

func (f framing) TrailerFor(records int64, sum []byte) string {
	return f.trailer + fmt.Sprintf(f.layout, records, sum)
}
