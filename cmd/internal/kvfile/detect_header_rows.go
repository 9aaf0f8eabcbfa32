package kvfile

import (
	"bytes"
	"fmt"
	"regexp"
	"slices"
)

const (
	// maxHeaderRows is the most rows that detection takes for one header.
	maxHeaderRows = 4
	// sampleRows is the number of rows from which detection learns what records look like.
	sampleRows = 100
)

var (
	// labelPattern matches a cell that could be in a header: text without digits, or a unit.
	labelPattern = regexp.MustCompile(`^\s*([^0-9@{}\[\]]{0,60}|[^0-9@{}]*[(\[][^,"]{1,20}[)\]])\s*$`)
	// annotationPattern matches a cell that describes a column: a rule, a unit or a type.
	annotationPattern = regexp.MustCompile(
		`(?i)^\s*(:?[-=_]{3,}:?|\(.+\)|(string|text|n?(var)?char|(big)?int(eger)?|float|double|decimal|` +
			`number|numeric|bool(ean)?|date(time)?|timestamp|uuid|jsonb?)\d*(\([\d, ]+\))?)\s*$`)
	// columnPattern matches a common column name.
	columnPattern = regexp.MustCompile(
		`(?i)^\s*(\pL+[ _-])?(id|key|value|name|code|sku|item|product|user|title|label|description|` +
			`type|status|category|city|country|address|e?mail|phone|url|price|amount|date|notes?)\s*$`)
	// oddNumberPattern matches what a record may have in a column of numbers: a missing value, a
	// spreadsheet's error, or a number with a comment or in another script.
	oddNumberPattern = regexp.MustCompile(
		`(?i)^\s*(|-|\?|n/?a|nan|null|nil|none|unknown|\\N|[-+]?inf(inity)?|#\pL.*|` +
			`.*\d[.,]\d.*|\PL*\p{Nd}\PL*)\s*$`)
	// settingPattern matches a value that names no column: a boolean, a path, a URL or an address.
	settingPattern = regexp.MustCompile(`(?i)^\s*(true|false|/\S+|\S+(://|@|\.\w+\.)\S+)\s*$`)
)

// checkHeaderRows returns an error if the header probably has more rows than the options say. The
// rows are never skipped on a guess, because they may be records.
func (t *detector) checkHeaderRows(x *trial) error {
	r := t.options
	if isFalse(r.Header) || r.HeaderRows > 0 {
		return nil
	}
	rows, n := x.sample, countHeaderRows(x.sample, x.hasHeader)
	switch {
	case n > 1 && isTrue(r.Header):
		return &ambiguousError{line: rows[n-1].Line, text: fmt.Sprintf("this row looks like part of the header: use --header-rows %d if it is, or --header-rows 1 if the records begin at line %d", n, rows[1].Line)}
	case n > 1 && isLabels(rows[0]):
		return &ambiguousError{line: rows[0].Line, headerRows: n, text: fmt.Sprintf("%d rows look like column names: use --header-rows %[1]d if they are a header, --header-rows 1 if only the first is, or --header=false if all are records", n)}
	case isTrue(r.Header) && len(rows) > 2 && namePattern.Match(rows[1].Key) &&
		namePattern.Match(rows[1].Value):
		t.heading = fmt.Sprintf("%s=%s", rows[1].Key, rows[1].Value)
	}
	return nil
}

// countHeaderRows returns the number of rows in the header, if the first row is a header. known
// says that it is.
func countHeaderRows(rows []Row, known bool) int {
	n, names := 1, Row{}
	if known {
		names = rows[0]
	}
	for i := 1; i < min(len(rows), maxHeaderRows) && labelPattern.Match(rows[i].Key); i++ {
		if continuesHeader(names, rows[i], rows[i+1:]) {
			n = i + 1
		} else if !isLabels(rows[i]) {
			break
		}
	}
	return n
}

func isLabels(r Row) bool { return labelPattern.Match(r.Key) && labelPattern.Match(r.Value) }

// continuesHeader reports whether a row is more like the header above it than the records below.
func continuesHeader(above, r Row, below []Row) bool {
	// nearlyAll allows for a few missing values, or a row of totals.
	nearlyAll := func(is func(Row) bool) bool {
		others := len(slices.DeleteFunc(slices.Clone(below), is))
		return len(below) > 1 && others <= len(below)/4
	}
	annotates := func(r Row) bool {
		return annotationPattern.Match(r.Key) &&
			(len(r.Value) == 0 || annotationPattern.Match(r.Value))
	}
	_, names := namesColumns(r)
	switch {
	case bytes.EqualFold(r.Key, r.Value) && !annotates(r): // as in a table of translations
		return false
	case names, columnPattern.Match(r.Key) && columnPattern.Match(r.Value),
		annotates(r) && !nearlyAll(annotates):
		return true
	case oddNumberPattern.Match(r.Value), numberPattern.Match(r.Value),
		settingPattern.Match(r.Value),
		slices.ContainsFunc(below, func(b Row) bool { return resembles(r, b) }):
		return false
	case nearlyAll(func(b Row) bool { return numberPattern.Match(b.Value) }):
		return true
	}
	// A cell that spans two rows is often repeated.
	repeats := bytes.EqualFold(above.Key, r.Key) || bytes.EqualFold(above.Value, r.Value)
	return isLabels(r) && (repeats ||
		nearlyAll(func(b Row) bool { return isData(b.Key) }) ||
		nearlyAll(func(b Row) bool { return isData(b.Value) }))
}

// isData reports whether a cell is of another kind than a label. Text that is only longer is not.
func isData(cell []byte) bool {
	return !labelPattern.Match(cell) && bytes.ContainsAny(cell, "0123456789@{[")
}

// resembles reports whether two different rows have the same value, or keys in one namespace, such
// as db.host and db.port. A numbered key does not count: user_id may well be above user_1.
func resembles(a, b Row) bool {
	namespace := a.Key[:bytes.IndexAny(a.Key, "./:_-")+1]
	return !bytes.Equal(a.Key, b.Key) && (bytes.Equal(a.Value, b.Value) ||
		len(namespace) > 1 && bytes.HasPrefix(b.Key, namespace) && !isData(b.Key))
}
