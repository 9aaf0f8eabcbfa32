package kvfile

import (
	"bytes"
	"fmt"
	"slices"
)

// headerRow is a row of the header, in the form of fields.
type headerRow struct {
	line, end int64 // its first and last line
	fields
}

// addHeaderRow adds the current row to the header. Any of its rows may name the columns.
func (s *Reader) addHeaderRow() {
	f := &s.fields
	if len(s.headers) > 0 && s.rowStart > s.headers[len(s.headers)-1].end+1 {
		s.notes = append(s.notes, fmt.Sprintf("line %d was skipped as a header, because --header-rows does not count empty rows; if it is a record, import the file again with fewer", s.rowStart))
	}
	cells := fields{text: bytes.Clone(f.text), ends: slices.Clone(f.ends)}
	s.headers = append(s.headers, headerRow{s.rowStart, s.Line, cells})
	s.width = max(s.width, len(f.ends))
	key, value := s.column("key"), s.column("value")
	if key >= 0 && value >= 0 && len(s.columns) == 0 {
		s.keyAt, s.valAt, s.named = key, value, true
	} else if !s.named && numberPattern.Match(f.at(s.valAt)) {
		s.notes = append(s.notes, fmt.Sprintf("line %d was skipped as a header, but its value is a number; if it is a record, import the file again with fewer --header-rows, or --header=false", s.rowStart))
	}
	if s.column("expires") >= 0 && len(f.ends) > 2 {
		s.notes = append(s.notes, "the column expires was ignored, so the keys are permanent; only jsonl can set an expiry")
	}
}

// repeatsHeader reports whether the current row equals a row of the header.
func (s *Reader) repeatsHeader() bool {
	return slices.ContainsFunc(s.headers, func(h headerRow) bool {
		return bytes.Equal(s.fields.text, h.text) && slices.Equal(s.fields.ends, h.ends)
	})
}

// inHeader reports whether the next row belongs to the header.
func (s *Reader) inHeader() bool { return len(s.headers) < s.headerRows }
