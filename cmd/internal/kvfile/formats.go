package kvfile

import (
	"bufio"
	"bytes"
	"encoding/base64"
	"encoding/json"
	"encoding/json/jsontext"
	"errors"
	"fmt"
	"io"
	"strings"
	"unicode/utf8"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/cmd/internal/cli"
)

// The export formats have one line per key and preserve every byte, so exporting, importing and
// exporting again produces an identical file.
//
// tsv: key, tab, value. Tabs, newlines and backslashes in the data are escaped as \t, \n and \\;
// all other bytes are unchanged.
//
// jsonl: {"key":…,"value":…}, or base64 in key_b64 and value_b64 for data that is not valid UTF-8.
// A key with a TTL also has "expires", an RFC 3339 time.
// The import ignores the fields version and key_hex, which kv scan adds.

// RowWriter writes one row.
type RowWriter func(w *bufio.Writer, row client.KeyValue) error

// WriteTSV writes a row in the tsv format.
func WriteTSV(w *bufio.Writer, row client.KeyValue) error {
	if row.IsPrefix {
		return WriteKey(w, row)
	}
	writeEscaped(w, row.Key)
	_ = w.WriteByte('\t') // bufio.Writer errors are sticky
	writeEscaped(w, row.Value)
	return w.WriteByte('\n')
}

// WriteKey writes only a row's key, escaped as in tsv.
func WriteKey(w *bufio.Writer, row client.KeyValue) error {
	writeEscaped(w, row.Key)
	return w.WriteByte('\n')
}

func writeEscaped(w *bufio.Writer, b []byte) {
	for {
		i := bytes.IndexAny(b, "\t\n\\")
		if i < 0 {
			_, _ = w.Write(b) // bufio.Writer errors are sticky
			return
		}
		_, _ = w.Write(b[:i])
		_ = w.WriteByte('\\')
		switch b[i] {
		case '\t':
			_ = w.WriteByte('t')
		case '\n':
			_ = w.WriteByte('n')
		default:
			_ = w.WriteByte('\\')
		}
		b = b[i+1:]
	}
}

var (
	errNoTab    = errors.New("no tab between key and value")
	errTabs     = errors.New(`more than one tab; write a tab inside a key or value as \t`)
	errEmptyKey = errors.New("the key is empty")
	errLongKey  = errors.New("key too long")
	errExpiry   = errors.New("expires must be a time between 1970 and 4199, such as 2030-01-31T12:00:00Z")
	errEscape   = errors.New(`the valid escapes are \t, \n and \\`)
)

func parseTSV(line []byte) (key, value []byte, err error) {
	k, v, ok := bytes.Cut(line, []byte{'\t'})
	if !ok {
		return nil, nil, errNoTab
	}
	if bytes.IndexByte(v, '\t') >= 0 {
		return nil, nil, errTabs
	}
	if key, err = unescape(k); err != nil {
		return nil, nil, err
	}
	if value, err = unescape(v); err != nil {
		return nil, nil, err
	}
	return key, value, nil
}

func unescape(b []byte) ([]byte, error) {
	if bytes.IndexByte(b, '\\') < 0 {
		return b, nil
	}
	out := make([]byte, 0, len(b))
	for i := 0; i < len(b); i++ {
		if b[i] != '\\' {
			out = append(out, b[i])
			continue
		}
		i++
		switch {
		case i == len(b):
			return nil, fmt.Errorf(`a lone backslash; %w`, errEscape)
		case b[i] == 't':
			out = append(out, '\t')
		case b[i] == 'n':
			out = append(out, '\n')
		case b[i] == '\\':
			out = append(out, '\\')
		default:
			return nil, fmt.Errorf(`unknown escape \%c; %w`, b[i], errEscape)
		}
	}
	return out, nil
}

// WriteJSON writes a row in the jsonl export format.
func WriteJSON(w *bufio.Writer, row client.KeyValue) error {
	r := Record{Expires: Expiry{row.Expires}}
	r.Key, r.KeyB64 = cli.TextOrBase64(row.Key)
	r.Value, r.ValueB64 = cli.TextOrBase64(row.Value)
	return encodeRecord(w, r)
}

// WriteVersioned writes a row as JSON, with its version and hex key.
func WriteVersioned(w *bufio.Writer, row client.KeyValue) error {
	r := NewRecord(row.Key, row.Value, row.Version)
	r.Expires.Time, r.IsPrefix = row.Expires, row.IsPrefix
	return EncodeRecord(w, r)
}

// EncodeRecord writes a record as one line of JSON that is safe for a terminal.
func EncodeRecord(w *bufio.Writer, r Record) error { return encodeRecord(cli.SafeJSON{To: w}, r) }

func encodeRecord(w io.Writer, r Record) error {
	e := json.NewEncoder(w)
	e.SetEscapeHTML(false)
	return e.Encode(r)
}

func parseJSON(line []byte) (key, value []byte, err error) {
	return decodeJSON(line, new(json.RawMessage))
}

// decodeJSON is like parseJSON, and also returns the expires field, if there is one.
func decodeJSON(line []byte, expires *json.RawMessage) (key, value []byte, err error) {
	if !utf8.Valid(line) {
		return nil, nil, errors.New("not valid UTF-8; use key_b64 and value_b64 for binary data, or specify the file's encoding, such as --encoding windows-1252")
	}
	d := json.NewDecoder(bytes.NewReader(line))
	d.DisallowUnknownFields()
	// Older files have the ignored fields as numbers, and again as strings.
	var r struct {
		Record
		Expires       json.RawMessage `json:"expires"`
		Version       json.RawMessage `json:"version"`
		VersionString json.RawMessage `json:"version_string"`
		After         json.RawMessage `json:"after"`
		AfterString   json.RawMessage `json:"after_string"`
	}
	if err := d.Decode(&r); err != nil {
		return nil, nil, fmt.Errorf("not a JSON object with key and value: %s", jsonRemedy(err))
	}
	if _, err := d.Token(); !errors.Is(err, io.EOF) {
		return nil, nil, errors.New("more than one JSON object; jq -c . writes one per line")
	}
	if err := CheckJSONEscapes(line); err != nil {
		return nil, nil, err
	}
	*expires = r.Expires
	if key, err = TextOrBase64Field("key", r.Key, r.KeyB64); err != nil {
		return nil, nil, err
	}
	if value, err = TextOrBase64Field("value", r.Value, r.ValueB64); err != nil {
		return nil, nil, err
	}
	return key, value, nil
}

// CheckJSONEscapes rejects an unpaired surrogate in JSON that has been decoded without an error.
// encoding/json silently replaces it with U+FFFD, which changes the data.
func CheckJSONEscapes(text []byte) error {
	if !jsontext.Value(text).IsValid(jsontext.AllowDuplicateNames(true)) {
		return errors.New(`a broken \u escape is half of a surrogate pair: complete it, or give the field in base64`)
	}
	return nil
}

const otherFields = "; if the fields have other names, convert them with jq -c '{key: (.NAME | tostring), value: (.NAME | tostring)}'"

// jsonRemedy describes a decoding error and how to convert the line to a record.
func jsonRemedy(err error) string {
	t, typed := errors.AsType[*json.UnmarshalTypeError](err)
	switch {
	case errors.Is(err, io.ErrUnexpectedEOF):
		return "the object does not end on this line; jq -c . writes one per line"
	case typed && t.Field != "":
		return fmt.Sprintf("%s; jq -c '.%s |= tostring' converts it to text", DescribeJSONError(err), t.Field)
	case strings.Contains(err.Error(), "unknown field"):
		return DescribeJSONError(err) + otherFields
	}
	return DescribeJSONError(err)
}

// DescribeJSONError describes a decoding error without mentioning Go types.
func DescribeJSONError(err error) string {
	if errors.Is(err, io.EOF) {
		return "the line is empty"
	}
	if t, ok := errors.AsType[*json.UnmarshalTypeError](err); ok {
		if t.Field == "" {
			return "the JSON value is of type " + t.Value
		}
		return fmt.Sprintf("%s is of type %s", t.Field, t.Value)
	}
	return strings.TrimPrefix(err.Error(), "json: ")
}

// TextOrBase64Field returns the bytes of a JSON field that is given either as text (name) or as
// base64 (name_b64). Exactly one of the two must be set.
func TextOrBase64Field(name string, text, b64 *string) ([]byte, error) {
	switch {
	case text == nil && b64 == nil:
		return nil, fmt.Errorf("no %s and no %s_b64%s", name, name, otherFields)
	case text != nil && b64 != nil:
		return nil, fmt.Errorf("both %s and %s_b64 are set", name, name)
	case b64 != nil:
		b, err := base64.StdEncoding.DecodeString(*b64)
		if err != nil {
			return nil, fmt.Errorf("%s_b64: %w", name, err)
		}
		return b, nil
	}
	return []byte(*text), nil
}

// HexKeys wraps a writer so that it prints keys in hex.
func HexKeys(write RowWriter) RowWriter {
	return func(w *bufio.Writer, row client.KeyValue) error {
		row.Key = []byte(cli.KeyHex(row.Key))
		return write(w, row)
	}
}

// WriteVisible writes a row with control characters replaced by their Unicode symbols (␉ ␊ ␍), so
// that a tab can be told apart from the text \t.
func WriteVisible(w *bufio.Writer, row client.KeyValue) error {
	for _, part := range []struct {
		text []byte
		end  byte
	}{{row.Key, '\t'}, {row.Value, '\n'}} {
		for _, c := range part.text {
			switch {
			case c < ' ':
				_, _ = w.WriteRune(0x2400 + rune(c)) // bufio.Writer errors are sticky
			case c == 0x7f:
				_, _ = w.WriteRune(0x2421)
			default:
				_ = w.WriteByte(c)
			}
		}
		if err := w.WriteByte(part.end); err != nil {
			return err
		}
	}
	return nil
}
