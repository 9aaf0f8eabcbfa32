package cli

import (
	"bufio"
	"encoding/base64"
	"encoding/hex"
	"encoding/json"
	"fmt"
	"io"
	"strconv"
	"text/tabwriter"
	"unicode"
	"unicode/utf8"

	"github.com/flotilla-kv/flotilla/proto/kv"
)

// IsJSON reports whether the output is JSON.
func (a *App) IsJSON() bool { return a.output == "json" }

// PrintJSON prints v as one line of JSON.
func (a *App) PrintJSON(v any) error {
	e := json.NewEncoder(SafeJSON{a.Stdout})
	e.SetEscapeHTML(false)
	return e.Encode(v)
}

// SafeJSON is the writer for a json.Encoder whose output may reach a terminal. It escapes the
// characters that JSON allows in a string but a terminal may interpret, such as C1 controls and
// bidirectional overrides.
type SafeJSON struct{ To io.Writer }

// Write implements io.Writer. text must end at a character boundary.
func (w SafeJSON) Write(text []byte) (int, error) {
	escaped := make([]byte, 0, len(text))
	for _, r := range string(text) {
		if r == '\n' || !unicode.IsControl(r) && !unicode.Is(unicode.Bidi_Control, r) {
			escaped = utf8.AppendRune(escaped, r)
		} else {
			escaped = fmt.Appendf(escaped, `\u%04x`, r)
		}
	}
	if _, err := w.To.Write(escaped); err != nil {
		return 0, err
	}
	return len(text), nil
}

// PrintTable prints tab-separated rows as aligned columns.
func (a *App) PrintTable(header string, rows func(add func(format string, args ...any))) error {
	t := a.NewTable(header)
	rows(t.Add)
	return t.Flush()
}

// Table aligns tab-separated rows. It holds them until Flush.
type Table struct {
	out     *bufio.Writer
	columns *tabwriter.Writer
}

// NewTable starts a table on standard output.
func (a *App) NewTable(header string) *Table {
	out := bufio.NewWriter(a.Stdout)
	t := &Table{out: out, columns: tabwriter.NewWriter(out, 0, 0, 2, ' ', 0)}
	t.Add("%s", header)
	return t
}

// Add adds a row.
func (t *Table) Add(format string, args ...any) { fmt.Fprintf(t.columns, format+"\n", args...) }

// Flush prints the rows so far. Later rows are aligned only with each other.
func (t *Table) Flush() error {
	if err := t.columns.Flush(); err != nil {
		return err
	}
	return t.out.Flush()
}

// Logf prints a line to stderr.
func (a *App) Logf(format string, args ...any) {
	fmt.Fprintf(a.Stderr, format+"\n", args...)
}

// DecimalString formats a number for a JSON string, because jq and JavaScript round integers to 53
// bits. It returns "" for 0.
func DecimalString[N ~uint64](n N) string {
	if n == 0 {
		return ""
	}
	return strconv.FormatUint(uint64(n), 10)
}

// KeyHex formats a key for a JSON field with the _hex suffix. Hex can represent any key, and --hex
// accepts it as input. As an end bound, the empty key means the end of the keyspace.
func KeyHex(key []byte) string { return hex.EncodeToString(key) }

// internalKeyHex is KeyHex for a range bound, which is an internal key.
func internalKeyHex(internal []byte) string {
	if len(internal) == 0 || internal[0] != kv.UserPrefix {
		return ""
	}
	return KeyHex(internal[1:])
}

// TextOrBase64 returns b as text if it is valid UTF-8, and as base64 otherwise.
func TextOrBase64(b []byte) (text, b64 *string) {
	if utf8.Valid(b) {
		return new(string(b)), nil
	}
	return nil, new(base64.StdEncoding.EncodeToString(b))
}

// OutputBuffer is the size of the buffer between a scan and its output.
const OutputBuffer = 1 << 20
