package kv

// ReadAhead is the window of a scan: how much a client may fetch for the next page. It stays within
// the client (see client/core/scan.go), which passes it from each page's response to the request
// for the next. The zero value is the window of a first page.
type ReadAhead struct {
	KiB    uint16 // the bytes that it may fetch, beyond those of a first page
	Ranges uint8  // the ranges that it may read, beyond the first
	Within bool   // the page begins within a range that did not fit into the last one
	// Validated is set if the caller validates whatever it reads beyond the first range, so that
	// the timestamp of that range's leader may serve for the whole scan.
	Validated bool
	// Unchecked is set if the caller needs no proof that the snapshot is current, so that the read
	// delays no writer. Validated implies it.
	Unchecked bool
	// Current is set in the response to a first page whose snapshot is current for the whole span.
	Current bool
}

// firstPageBytes is small because a loop may leave a scan at any row.
const firstPageBytes = 64 << 10

// Bytes returns the size of the window.
func (a ReadAhead) Bytes() int { return firstPageBytes + int(a.KiB)<<10 }

// WithBytes returns a window of about n bytes, and at least as many as a first page has.
func (a ReadAhead) WithBytes(n int) ReadAhead {
	a.KiB = uint16(min(max(n-firstPageBytes, 0)>>10, 1<<16-1))
	return a
}
