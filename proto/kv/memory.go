package kv

// Reserver gives the memory for a response.
type Reserver interface {
	// Reserve makes sure that n bytes in all are reserved, or returns a refusal. It never blocks.
	Reserve(n int) *Response
}

// rowBytes is the size of a KeyValue in memory.
const rowBytes = 64

// DataBytes returns the memory for the values and rows of a response.
func (r *Response) DataBytes() int {
	n := len(r.Value)
	for i := range r.Rows {
		n += rowBytes + len(r.Rows[i].Key) + len(r.Rows[i].Value)
	}
	return n
}

// ReserveResponse reserves n bytes for the response, or returns the refusal to send in its place.
// A leader must call it before the request has any effect.
func (r *Request) ReserveResponse(n int) *Response {
	if r.ResponseLimit != 0 && n > int(r.ResponseLimit) {
		return &Response{
			Code: CodeTooLarge, More: true, Count: uint32(n),
			Message: "the response exceeds the memory that was reserved for it",
		}
	}
	if r.Memory == nil {
		return nil
	}
	return r.Memory.Reserve(n)
}

// SampleBytes returns how much of a page a leader reads to learn its size, if the page exceeds a
// ResponseLimit. An overloaded node should spend little time on pages that it never sends, but a
// page must not queue for memory with larger calls. Half of a full page is where the size class of
// full pages begins (package membudget), and keeps the estimate within about twice the real size.
// A request that returns with that estimate is measured in full, so it is not misjudged again.
func SampleBytes(responseLimit int) int {
	if responseLimit > MaxScanBytes/2 {
		return MaxScanBytes
	}
	return MaxScanBytes / 2
}

// NeededBytes returns the size of a response that exceeded Request.ResponseLimit, or else 0. The
// size of a page may be an estimate.
func (r *Response) NeededBytes() int {
	if r.Code == CodeTooLarge && r.More && !r.MaybeApplied {
		return int(r.Count)
	}
	return 0
}

// LoneRequestBytes is how much of a frame LoneRequestID needs.
const LoneRequestBytes = 64

// LoneRequestID returns the ID of a frame's only request, given the start of the frame. ok is false
// for any other frame.
func LoneRequestID(start []byte) (id uint64, ok bool) {
	d := decoder{data: start}
	kind := FrameKind(d.byte())
	d.timestamp()
	count := d.uvarint()
	d.uvarint() // the request's size
	d.byte()    // its verb
	d.uvarint() // its fields
	id = d.uvarint()
	return id, d.err == nil && kind == FrameRequests && count == 1
}
