package kvfile

import (
	"bytes"
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"regexp"
	"slices"
	"strings"
)

// detector determines how a file is encoded (see form) by parsing its first bytes, the head, in
// each candidate form.
type detector struct {
	options   *Options
	head      []byte
	text      []byte // the decoded head
	whole     bool   // the head is the whole file
	skipsHead bool   // --skip-lines skips the whole head
	heading   string // the first record, if it may be a header
}

// trial holds the statistics from an attempt to parse the start of a file in one candidate form.
type trial struct {
	form
	records          int64
	firstErr         error
	invalid          int64 // rows with the separator, but too many columns or no key
	unseparated      int64 // rows without the separator
	unseparatedBelow int64 // rows without the separator that follow a row with it
	hasHeader        bool
	named            bool // the header has columns named key and value

	sample []Row // the first rows, including those of the header
	// headerEnd is the line of the last row of the header, and keyless that of the second row if it
	// has no key.
	headerEnd, keyless int64

	unclosed error // set if the head ends inside quotes

	first int64 // line number of the first row, if it has one cell and later rows have two
	top   int64 // line number of the last one-cell row before the first two-cell row
	full  int64 // line number of the first row with two cells

	names   int64  // line number of the first row, if it has a cell "key" or "value"
	both    bool   // the first row has both "key" and "value"
	heading string // the first row, if its two cells look like column names
	word    int64  // line number of the first row, if its key and value could be column names
	numbers int64  // rows after the first whose value is a number
	counted int64  // rows after the first whose key is a number
	empty   int64  // rows without a value

	spaced   int64 // values that begin with a space
	bare     int64 // unquoted values
	quoted   int64 // quoted fields
	needless int64 // quoted fields that need no quotes
	doubled  int64 // quoted fields that contain quotes
	tabs     int64 // quoted fields that contain tabs
	keys     int64 // quoted fields in the first column

	firstSpecial int64 // line number of the first row with a quote or a backslash
	slashes      int64 // fields with a backslash
	plain        int64 // fields with a backslash that cannot begin an escape
	literal      int64 // line number of the first row with a backslash that must be literal

	decimals int64 // rows that contain a number with a decimal comma
}

// fits reports whether the trial parsed at least one row and had no errors.
func (x *trial) fits() bool { return x.firstErr == nil && (x.records > 0 || x.hasHeader) }

// allSeparated reports whether every row contains the separator.
func (x *trial) allSeparated() bool {
	return x.unseparated == 0 && (x.records+x.invalid > 0 || x.hasHeader)
}

// quotedLikeSpreadsheet reports whether fields are quoted as a spreadsheet would quote them: either
// all fields, or only those that need it.
func (x *trial) quotedLikeSpreadsheet() bool {
	return x.quoted > 0 && (x.keys > 0 && x.keys >= x.records-1 || x.doubled > 0 ||
		x.needless == 0 && x.bare > 0)
}

var (
	// numberPattern matches a number, date or time, with an optional sign, digit grouping or unit.
	numberPattern = regexp.MustCompile(
		`^\s*[-+]?\pS?\s?[0-9][0-9.,:/' \x{a0}-]*([\pS%]|\pL{1,3})?\s*$`)
	// wordPattern matches a possible column name.
	wordPattern = regexp.MustCompile(`^\s*\pL[^0-9]*$`)
	// namePattern matches a typical column name.
	namePattern = regexp.MustCompile(`^\pL[\pL _./()-]{0,40}$`)
	// escapedPattern matches a field in which every backslash could start a common escape sequence.
	escapedPattern = regexp.MustCompile(`^(?s:[^\\]|\\[\\0-9abefnrtuvxNZ'"])*$`)
	// pathPattern matches a Windows path without doubled backslashes.
	pathPattern = regexp.MustCompile(`^([A-Za-z]:|\\\\[^\\\s]+)(\\[^\\/:*?"<>|]+)+\\?$`)
	// breakPattern matches \n or \t in a position where it cannot start a file name.
	breakPattern = regexp.MustCompile(`\\[nt]( |\\|$)`)
	// decimalPattern matches a number with a decimal comma, with an optional sign, digit grouping
	// or unit.
	decimalPattern = regexp.MustCompile(
		`^\s*[-+]?(\pS\s?|\pL{1,3}\s)?[0-9][0-9.' \x{a0}]*,([0-9]+|--?|–)[\s\x{a0}]?[\pL\pS%/²³]{0,9}\s*$`)
)

// read parses the text in form f.
func (t *detector) read(f form) *trial {
	x, s := &trial{form: f}, newReader(bytes.NewReader(t.text), f)
	defer func() {
		x.hasHeader, x.named = len(s.headers) > 0, s.named
		var header []Row
		for _, h := range s.headers {
			header = append(header, Row{Line: h.line, Key: h.at(s.keyAt), Value: h.at(s.valAt)})
			x.headerEnd = h.line
		}
		x.sample = append(header, x.sample...)
		if s.first < s.full {
			x.first, x.top, x.full = s.first, s.title, s.full
		}
	}()
	for {
		r, err := s.Next()
		if errors.Is(err, io.EOF) {
			return x
		}
		if errors.Is(err, errOpenQuote) && !t.whole {
			x.unclosed = err
			return x
		}
		_, wide := errors.AsType[tooManyColumnsError](err)
		if err == nil || wide {
			x.decimal(&s.fields)
		}
		if err == nil {
			x.add(r, s)
			continue
		}
		if errors.Is(err, errEmptyKey) && x.firstErr == nil && int(x.records)+len(s.headers) == 1 {
			x.keyless = r.Line
		}
		if x.firstErr == nil || isEncodingError(err) {
			x.firstErr = err // an encoding error takes precedence over separator errors
		}
		_, malformed := errors.AsType[*MalformedError](err)
		switch {
		case !malformed, isEncodingError(err):
			return x
		case wide, errors.Is(err, errEmptyKey), errors.Is(err, errLongKey),
			errors.Is(err, errTooFewColumns),
			f.separator == '\t' && errors.Is(err, errTextAfterQuote) && s.fields.strayText:
			x.invalid++ // the quotes may be literal
		default:
			if x.unseparated++; x.records+x.invalid > 0 {
				x.unseparatedBelow++
			}
		}
	}
}

func (x *trial) add(r Row, s *Reader) {
	if x.records++; x.records <= sampleRows {
		x.sample = append(x.sample,
			Row{Line: r.Line, Key: bytes.Clone(r.Key), Value: bytes.Clone(r.Value)})
	}
	if x.records > 1 && numberPattern.Match(r.Key) {
		x.counted++
	}
	switch {
	case len(r.Value) == 0:
		x.empty++
	case numberPattern.Match(r.Value):
		x.numbers++
	case x.records == 1 && wordPattern.Match(r.Key) && wordPattern.Match(r.Value):
		x.word = r.Line
	}
	if x.records == 1 {
		if namePattern.Match(r.Key) && namePattern.Match(r.Value) {
			x.heading = fmt.Sprintf("%s=%s", r.Key, r.Value)
		}
		if one, both := namesColumns(r); one {
			x.names, x.both = r.Line, both
		}
	}
	f := &s.fields
	if s.format == "tsv" {
		return
	}
	if s.valAt >= len(f.quoted) || !f.quoted[s.valAt] {
		if x.bare++; bytes.HasPrefix(r.Value, []byte{' '}) {
			x.spaced++
		}
	}
	for i, quoted := range f.quoted {
		x.cell(r.Line, f.at(i), quoted)
		if quoted && i == 0 {
			x.keys++
		}
	}
}

func (x *trial) decimal(f *fields) {
	for i := range f.ends {
		if decimalPattern.Match(f.at(i)) {
			x.decimals++
			return
		}
	}
}

// isLiteral reports whether a cell's backslashes must be literal: the cell is a Windows path, or
// JSON that unescaping would make invalid.
func isLiteral(cell []byte) bool {
	if pathPattern.Match(cell) && !breakPattern.Match(cell) {
		return true
	}
	if len(cell) == 0 || cell[0] != '{' && cell[0] != '[' || !json.Valid(cell) {
		return false
	}
	text, err := unescape(cell)
	return err != nil || !json.Valid(text)
}

func (x *trial) cell(line int64, cell []byte, quoted bool) {
	slash := bytes.IndexByte(cell, '\\') >= 0
	if x.firstSpecial == 0 && (quoted || slash) {
		x.firstSpecial = line
	}
	if slash {
		x.slashes++
		if !escapedPattern.Match(cell) {
			x.plain++
		}
		if x.literal == 0 && isLiteral(cell) {
			x.literal = line
		}
	}
	if !quoted {
		return
	}
	x.quoted++
	if !bytes.ContainsAny(cell, "\t\r\n\",;") {
		x.needless++
	}
	if bytes.IndexByte(cell, '"') >= 0 {
		x.doubled++
	}
	if bytes.IndexByte(cell, '\t') >= 0 {
		x.tabs++
	}
}

// chooseForm returns the form in which the text parses. It returns an error if no form or more than
// one form fits.
func (t *detector) chooseForm(f form, l *exportProbe) (form, error) {
	r := t.options
	if first, _, _ := bytes.Cut(t.text, []byte{'\n'}); r.Separator == "" &&
		(f.format == "" || f.format == "csv") {
		// Excel accepts a first line such as "sep=;".
		line := bytes.TrimRight(first, "\r ")
		if rest, ok := bytes.CutPrefix(line, []byte("sep=")); ok && len(rest) == 1 {
			f.hint, f.separator, f.format = true, rest[0], "csv"
		}
	}
	var x *trial
	var err error
	object := f.format == "" && r.Separator == "" && l.firstErr != nil &&
		(startsJSON(t.text) || hasJSONRecord(t.text, f.skip))
	switch {
	case object && isJSONArray(t.text):
		return f, &MalformedError{1, errors.New("found a JSON array instead of one record per line: convert it with jq -c '.[]'")}
	case object, f.format == "jsonl":
		f.format, f.mixed, f.windows = "jsonl", true, false
		x = t.read(f)
		return x.form, x.firstErr
	case r.Separator != "":
		if f.separator, err = parseSeparator(r.Separator); err != nil {
			return f, err
		}
		x = t.csv(f, f.separator)
	case f.hint:
		x = t.csv(f, f.separator)
	case f.format == "tsv":
		x = t.read(f)
	default:
		x, err = t.detectSeparator(f)
		if err == nil && x.separator == '\t' && f.format == "" && !isFalse(r.Exact) {
			x, err = t.detectTabFormat(f, x)
		}
	}
	if err != nil {
		return f, err
	}
	if x.firstErr != nil {
		return x.form, t.errorWithAdvice(x)
	}
	err = t.checkFirstRow(x, false)
	x.form.heading = t.heading
	return x.form, err
}

func (t *detector) csv(f form, separator byte) *trial {
	f.format, f.separator, f.mixed, f.windows = "csv", separator, true, false
	return t.read(f)
}

// detectSeparator finds the separator that occurs in every row.
func (t *detector) detectSeparator(f form) (*trial, error) {
	var all, every []*trial
	for _, separator := range []byte(separators) {
		x := t.csv(f, separator)
		if isEncodingError(x.firstErr) {
			return x, nil
		}
		all = append(all, x)
	}
	all = withoutDecimals(all)
	for _, x := range all {
		if x.allSeparated() {
			every = append(every, x)
		}
	}
	switch {
	case len(bytes.TrimSpace(t.text)) == 0:
		f.format = "tsv"
		f.notes = append(f.notes, noteEmpty)
		return &trial{form: f}, nil
	case len(every) == 0:
		return t.bestTrial(f, all), nil
	case len(every) == 1:
		return every[0], nil
	}
	if tab := every[0]; tab.separator == '\t' {
		// Prefer the tab: tsv cells often contain commas, but csv cells rarely contain tabs, and
		// quote them if they do.
		alternative := false
		for _, x := range every[1:] {
			alternative = alternative || x.fits() &&
				(x.tabs > 0 || tab.records > 0 && tab.empty == tab.records)
		}
		if !alternative {
			return tab, nil
		}
	}
	var names, flags []string
	for _, x := range every {
		names = append(names, separatorName(x.separator)+"s")
		flag := "--separator " + separatorFlag(x.separator)
		if x.records == 0 && x.firstErr != nil && !x.hasHeader {
			flag += " --columns 1,2"
		}
		flags = append(flags, flag)
	}
	return nil, &ambiguousError{line: 1, separators: true,
		text: fmt.Sprintf("ambiguous separator: %s occur in every row; use %s", strings.Join(names, " and "), strings.Join(flags, " or "))}
}

// withoutDecimals drops the comma as a candidate separator if parsing with another separator shows
// that the commas are decimal commas.
func withoutDecimals(all []*trial) []*trial {
	rows := int64(0)
	for _, x := range all {
		if x.separator == ',' {
			rows = x.records + x.invalid
		}
	}
	if !slices.ContainsFunc(all, func(x *trial) bool {
		return x.separator != ',' && x.decimals > 0 && x.decimals >= rows
	}) {
		return all
	}
	return slices.DeleteFunc(all, func(x *trial) bool { return x.separator == ',' })
}

// bestTrial returns the trial that parsed the most rows, preferring one that failed only on title
// lines.
func (t *detector) bestTrial(f form, all []*trial) *trial {
	best := all[0]
	for _, x := range all[1:] {
		if x.onlyTitlesUnseparated() && !best.onlyTitlesUnseparated() ||
			x.onlyTitlesUnseparated() == best.onlyTitlesUnseparated() && x.records > best.records {
			best = x
		}
	}
	if m, ok := errors.AsType[*MalformedError](best.firstErr); ok &&
		isMissingSeparator(best.firstErr) &&
		best.records+best.invalid <= best.unseparated {
		// If another candidate separator gives a more specific error than a missing separator,
		// report that error instead.
		for _, x := range all {
			x.firstErr = cmp.Or(x.firstErr, x.unclosed)
			other, ok := errors.AsType[*MalformedError](x.firstErr)
			if ok && other.Line >= m.Line && !isMissingSeparator(other) {
				return x
			}
		}
		best.first, best.top = 0, 0
		remedy := "if another character separates them, name it with --separator"
		for _, separator := range []byte("=:") {
			if x := t.csv(f, separator); x.fits() {
				remedy = "use --separator " + separatorFlag(separator)
				if x.spaced > 0 {
					remedy += " --trim"
				}
			}
		}
		best.firstErr = &MalformedError{m.Line, fmt.Errorf(
			"no tab between key and value, and no comma, semicolon or pipe as in CSV: %s", remedy)}
	}
	return best
}

// onlyTitlesUnseparated reports whether the rows that lack the separator look like title lines:
// they are a minority, and precede all other rows.
func (x *trial) onlyTitlesUnseparated() bool {
	return x.unseparatedBelow == 0 && x.records+x.invalid > x.unseparated
}

func isMissingSeparator(err error) bool {
	_, alone := errors.AsType[noSeparatorError](err)
	return alone || errors.Is(err, errNoTab)
}

// isEncodingError reports whether err means that the text cannot be parsed in any form.
func isEncodingError(err error) bool {
	return errors.Is(err, errNotUTF8) || errors.Is(err, errZeros) || errors.Is(err, errNotInCharset)
}

// detectTabFormat decides how to treat quotes and backslashes in a tab-separated file. x is the
// result of parsing it as csv, where quotes enclose fields and backslashes are literal.
func (t *detector) detectTabFormat(f form, x *trial) (*trial, error) {
	f.format = "tsv"
	escaped := t.read(f)
	switch {
	case x.firstErr != nil && escaped.firstErr == nil && x.slashes == 0: // quotes inside a field
		escaped.first, escaped.top, escaped.full = x.first, x.top, x.full
		return escaped, nil
	case x.firstErr != nil:
		return x, nil
	case escaped.firstErr == nil && x.firstSpecial == 0 && x.named == escaped.named:
		x.form, x.tsvOrCSV = escaped.form, true
		return x, nil
	case x.firstSpecial == 0, escaped.firstErr != nil && x.slashes == 0:
		return x, nil
	case x.quotedLikeSpreadsheet() || x.plain > 0 || x.literal > 0:
		if escaped.firstErr == nil {
			x.notes = append(x.notes, "treated quotes as enclosing fields and backslashes as literal text; use --format tsv to read the file as kv export output")
		}
		return x, nil
	}
	if m, ok := errors.AsType[*MalformedError](escaped.firstErr); ok {
		// probably escape sequences written by another tool
		return nil, &ambiguousError{line: m.Line, text: fmt.Sprintf(
			"%v; use --format csv if backslashes are literal and quotes enclose fields", m.err)}
	}
	return nil, &ambiguousError{line: x.firstSpecial, text: errTSVOrCSV.Error()}
}
