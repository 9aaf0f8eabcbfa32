package ranges

import (
	"bytes"

	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/store/mvcc"
)

// An export (kv.VerbExport) is a read with the steps of a scan. It therefore sees every version at
// or below its timestamp, and under the lease it leaves an idle Raft group asleep. It differs from
// a scan in these ways:
//
//   - The leader clips the span even if it picks the timestamp. The response says where the range
//     ends, so the client knows which keys the timestamp was picked for.
//   - An interval needs all versions above its start, so the GC threshold must not be above that.
//   - It may read a keyspace, whose writes latch only the head (read.latchedFrom).
//   - It is not counted as load. A backup reads every range once, which no split or move can help.

func checkExport(_ *Table, req *kv.Request) *kv.Response {
	if _, ok := kv.ParseExportCursor(req.Expected); !ok {
		return invalid("the export has a malformed cursor")
	}
	switch {
	case req.Flags&^(kv.FlagVersions|kv.FlagKeysOnly) != 0:
		return invalid("the export has unknown flags")
	case req.Flags&kv.FlagVersions == 0 && req.ExportAfter() != 0:
		return invalid("only an export of versions can start at a timestamp")
	}
	return validateBulkSpan(req)
}

// validateBulkSpan is like validateSpan, but also lets a span start just after the longest key.
func validateBulkSpan(req *kv.Request) *kv.Response {
	start := req.Key
	if len(start) == kv.MaxKeyBytes+2 && bytes.Compare(start, req.End) < 0 {
		start = start[:len(start)-1]
	}
	return validateSpan(&kv.Request{Key: start, End: req.End})
}

func (rd *read) isExport() bool { return rd.req.Verb == kv.VerbExport }

// exportsVersions reports whether the read is the export of an interval.
func (rd *read) exportsVersions() bool {
	return rd.isExport() && rd.req.Flags&kv.FlagVersions != 0
}

// latchedFrom returns the start of the span whose writes in flight the read must wait for.
func (rd *read) latchedFrom(s *state) []byte {
	if rd.isExport() && rd.r.isKeyspace() {
		return s.desc.GetStart()
	}
	return rd.start
}

// export reads a page.
func (rd *read) export(it *mvcc.Iterator) *kv.Response {
	req := rd.req
	o := mvcc.ExportOptions{
		Start: rd.start, End: rd.end, Timestamp: rd.ts,
		Versions: rd.exportsVersions(), After: req.ExportAfter(),
		KeysOnly: req.Flags&kv.FlagKeysOnly != 0, MaxBytes: req.ExportBytes(),
		Marks: req.HasMarks(),
	}
	o.StartVersion, _ = kv.ParseExportCursor(req.Expected)
	o.MaxBytes = rd.r.table.cfg.piece(o.MaxBytes)
	page, err := it.Export(o)
	if err != nil {
		return internalError(err)
	}
	if !o.Versions {
		// Protect the timestamp like that of a long scan. The start of an interval is not
		// protected: asking whether one idle range has changed since yesterday would otherwise
		// hold back garbage collection in all ranges.
		rd.r.table.protected.RecordScan(nil, nil, rd.ts)
	}
	resp := &kv.Response{Timestamp: rd.ts, Value: page.Rows, ResumeKey: rd.end}
	if page.Resume != nil {
		resp.More, resp.ResumeKey, resp.Instant = true, page.Resume, page.ResumeVersion
	}
	return resp
}
