package kvfile

import (
	"errors"
	"fmt"
	"slices"
	"strings"
)

// namesColumns reports whether one or both cells of a row are "key" or "value", singular or plural.
func namesColumns(r Row) (one, both bool) {
	is := func(cell []byte) bool {
		return slices.Contains([]string{"key", "keys", "value", "values"},
			strings.ToLower(strings.TrimSpace(string(cell))))
	}
	return is(r.Key) || is(r.Value), is(r.Key) && is(r.Value)
}

// checkFirstRow returns an error if the first row is probably a title or header. It requires
// stronger evidence if the file looks like an export.
func (t *detector) checkFirstRow(x *trial, export bool) error {
	r := t.options
	if r.Header == nil && !t.skipsHead && x.records > 1 {
		t.heading = x.heading
	}
	others := x.records - x.empty
	header := x.names > 0 && (!export || x.both && x.records > 1) ||
		x.word > 0 && (x.records > 2 || x.records > 1 && r.Skip > 0) &&
			(x.numbers > 0 && x.numbers == others-1 || x.counted == x.records-1)
	// The first of several header rows may have one cell, which spans the columns.
	title := x.top > 0 && !isFalse(r.Header) && x.full > x.headerEnd
	if export {
		title = title && x.empty == 1 && x.records > 2
	}
	switch {
	case t.skipsHead:
	case x.format == "csv" && x.spaced > 1 && x.spaced == x.bare && r.Trim == nil:
		return &ambiguousError{line: 1, text: "every value begins with a space: use --trim to remove spaces around fields, or --trim=false to keep them"}
	case title && isTrue(r.Header):
		return &ambiguousError{line: x.full, text: fmt.Sprintf("this is the first row with two cells: use --skip-lines %d if it is the header and line %d is a title", x.full-1, x.first)}
	case title:
		flags := t.suggestFlags(x)
		if flags == "" {
			flags = fmt.Sprintf("--skip-lines %d", x.top)
		}
		return &ambiguousError{line: x.first, text: fmt.Sprintf("this row has no value, but line %d has one: use %s if it is a title, or --header=false if it is a record", x.full, flags)}
	case export && !header:
	default:
		if err := t.checkHeaderRows(x); err != nil || !header || r.Header != nil {
			return err
		}
		return &ambiguousError{line: max(x.names, x.word), headerRows: 1, text: "this row looks like column names: use --header if it is a header, or --header=false if it is a record"}
	}
	return nil
}

// errorWithAdvice returns the trial's error, extended with the flags that would fix it.
func (t *detector) errorWithAdvice(x *trial) error {
	if f := x.form; f.format == "csv" && !f.trim {
		f.trim = true
		if t.read(f).fits() {
			return &ambiguousError{line: 1, text: "quoted fields are surrounded by spaces: use --trim to remove them"}
		}
	}
	wide, is := errors.AsType[tooManyColumnsError](x.firstErr)
	m, ok := errors.AsType[*MalformedError](x.firstErr)
	if ok && is && x.records == 0 {
		wide.every = true
		x.firstErr = &MalformedError{m.Line, wide}
	}
	flags := t.suggestFlags(x)
	switch {
	case x.keyless > 0 && x.invalid == 1 && !isFalse(t.options.Header):
		return fmt.Errorf("%w; if it is the second row of a header, use --header-rows 2", x.firstErr)
	case flags == "":
		return x.firstErr
	case x.top > 0:
		return fmt.Errorf("%w; if line %d is a title, use %s", x.firstErr, x.first, flags)
	case is && !wide.named:
		return &ambiguousError{line: m.Line, text: fmt.Sprintf("%d columns instead of a key and a value: use %s if they are the first two", wide.width, flags)}
	default:
		return fmt.Errorf("%w: use %s", x.firstErr, flags)
	}
}

// suggestFlags returns the flags that would skip the file's titles, header and extra columns. It
// reruns detection with those flags first, so that a user who follows the advice does not
// immediately get another error.
func (t *detector) suggestFlags(x *trial) string {
	again := *t.options
	if again.inTrial || isFalse(again.Header) {
		return ""
	}
	again.inTrial = true
	var flags []string
	if x.top > again.Skip {
		again.Skip = x.top
		flags = append(flags, fmt.Sprintf("--skip-lines %d", x.top))
	}
	for {
		_, err := again.detectForm(t.head, t.whole)
		query, asks := errors.AsType[*ambiguousError](err)
		wide, is := errors.AsType[tooManyColumnsError](err)
		switch {
		case again.Header == nil && asks && query.headerRows > 1:
			again.Header, again.HeaderRows = new(true), query.headerRows
			flags = append(flags, fmt.Sprint("--header-rows ", query.headerRows))
		case again.Header == nil && (asks && query.headerRows > 0 || is && wide.named):
			again.Header = new(true)
			flags = append(flags, "--header")
		case again.Separator == "" && asks && query.separators:
			again.Separator = string(rune(x.separator))
			flags = append(flags, "--separator "+separatorFlag(x.separator))
		case len(again.Columns) == 0 && is && wide.every:
			again.Columns = []int{1, 2}
			flags = append(flags, "--columns 1,2")
		case err == nil, asks: // only the user can resolve any remaining ambiguity
			return strings.Join(flags, " ")
		default:
			return ""
		}
	}
}
