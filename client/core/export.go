package core

import (
	"bytes"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// Exports that span ranges.
//
// An export normally reads one range. If its window (kv.ReadAhead) has further ranges, it is read
// in one round like a page of a scan (scan.go), in which each range's response counts as one row.
// The result looks as if one leader had held all those ranges. In addition, its Rows have the end
// of each range's part as Key, and the part's read timestamp as Version.
//
// The core chooses no timestamp for an export. Without one, each leader picks its own, which is
// only useful for an empty interval.

// exports reports whether the call is an export.
func (op *operation) exports() bool { return op.page.req.Verb == kv.VerbExport }

// rowLimit returns the most rows that a page may have, or 0. An export's Limit is in bytes.
func (op *operation) rowLimit() int {
	if op.exports() {
		return 0
	}
	return int(op.page.req.Limit)
}

// noteExportEnd has a cached range looked up again if an export has ended inside it. Nothing else
// reveals a split whose halves have one leader, and those ranges would be read one at a time.
func (c *Core) noteExportEnd(a attempt, r *kv.Response) {
	if r.Code != kv.CodeOK || r.More || bytes.Compare(r.ResumeKey, a.end) >= 0 {
		return
	}
	if e := c.cache.find(r.ResumeKey, false); e != nil && !bytes.Equal(e.start, r.ResumeKey) {
		e.suspect = true
	}
}

// exportPart converts one range's response to the single row that it adds to the page. The row's
// Expiry holds the version at which to resume, or 0 if the range is complete.
func exportPart(r *kv.Response) *kv.Response {
	if r.Code != kv.CodeOK {
		return new(*r)
	}
	row := kv.KeyValue{Key: r.ResumeKey, Value: r.Value, Version: r.Timestamp}
	if r.More {
		row.Expiry = int64(r.Instant)
	}
	return &kv.Response{Rows: []kv.KeyValue{row}, More: r.More}
}

// joinExport converts a page of such rows back to the response of an export.
func joinExport(page *kv.Response) *kv.Response {
	values := make([][]byte, len(page.Rows))
	for i := range page.Rows {
		row := &page.Rows[i]
		page.Timestamp, page.ResumeKey = max(page.Timestamp, row.Version), row.Key
		page.More, page.Instant = row.Expiry != 0, hlc.Timestamp(row.Expiry)
		values[i], row.Value, row.Expiry = row.Value, nil, 0
	}
	if page.Value = values[0]; len(values) > 1 {
		page.Value = bytes.Join(values, nil)
	}
	return page
}
