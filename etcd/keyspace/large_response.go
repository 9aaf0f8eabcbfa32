package keyspace

import (
	"cmp"
	"encoding/binary"
	"errors"
	"sync"
	"time"

	"github.com/cespare/xxhash/v2"
	"google.golang.org/protobuf/proto"
)

// A response above MaxResponseBytes does not fit into a frame between nodes, so its request is
// refused without effect. The caller may repeat it with AllowLarge. The leader then keeps the
// response in memory and returns a reference, with which the caller fetches it in parts. The
// request still runs once and as a whole, so it is as atomic as any other.

const (
	// MaxLargeResponseBytes bounds a response that is fetched in parts.
	MaxLargeResponseBytes = 512 << 20
	// holdTimeout is how long a response is held after its last use, in case its caller has gone.
	holdTimeout = 15 * time.Second
)

// ErrResponseLost means that a request ran, but the leader does not hold its response any more.
var ErrResponseLost = errors.New("the leader does not hold the response")

// IsLarge reports whether a response is a refusal that AllowLarge avoids.
func IsLarge(response []byte) bool { return len(response) > 0 && codeOf(response) == codeLarge }

// AllowLarge returns a request like the given one, whose response must be passed to FetchLarge. The
// random number keeps apart callers that get equal responses.
func AllowLarge(request []byte, random uint64) []byte {
	return append(binary.AppendUvarint([]byte{kindAllowLarge}, random), request...)
}

// FetchLarge returns the response that a reference stands for, and any other response unchanged.
// query sends a query to the keyspace.
func FetchLarge(response []byte, query func(request []byte) ([]byte, error)) ([]byte, error) {
	if len(response) == 0 || codeOf(response) != codeHeld {
		return response, nil
	}
	d := decoder{response[1:]}
	id, size := d.next(), d.next()
	if d.data == nil || size > 1+MaxLargeResponseBytes {
		return nil, errMalformed
	}
	all := make([]byte, 0, size)
	for {
		request := binary.AppendUvarint([]byte{kindPart}, id)
		part, err := query(binary.AppendUvarint(request, uint64(len(all))))
		switch {
		case uint64(len(all)) >= size: // that query only released the response
			return all, nil
		case err != nil:
			return nil, err
		case len(part) == 0:
			return nil, ErrResponseLost
		}
		all = append(all, part...)
	}
}

// responder encodes the response to one request.
type responder struct {
	held   *LargeResponses // nil unless the request allows a large response
	random uint64
}

// cutAllowLarge returns the responder for a request, and the request without AllowLarge.
func (l Interpreter) cutAllowLarge(request []byte) (responder, []byte) {
	if len(request) == 0 || request[0] != kindAllowLarge {
		return responder{}, request
	}
	d := decoder{request[1:]}
	r := responder{l.LargeResponses, d.next()}
	return r, d.data
}

// limit returns the size of the largest response, and the code that refuses a larger one.
func (r responder) limit() (int, errorCode) {
	if r.held == nil {
		return MaxResponseBytes, codeLarge
	}
	return r.held.maxBytes(), codeResponseTooLarge
}

// respond returns the response for a code and, on success, a message. It also returns the final
// code, because the message may be too large.
func (r responder) respond(code errorCode, m proto.Message) ([]byte, errorCode) {
	if code != codeOK {
		return code.encode(), code
	}
	size := proto.Size(m)
	if limit, refusal := r.limit(); size > limit {
		return refusal.encode(), refusal
	}
	data, err := marshal(byte(codeOK), m, size)
	if err != nil {
		return codeCorrupt.encode(), codeCorrupt
	}
	if size <= MaxResponseBytes {
		return data, codeOK
	}
	// The ID depends on the contents, so a replay returns the same reference, and the parts of two
	// attempts with different results cannot mix.
	id := r.random ^ xxhash.Sum64(data)
	if !r.held.hold(id, data) {
		return codeHeldFull.encode(), codeHeldFull
	}
	reference := binary.AppendUvarint(codeHeld.encode(), id)
	return binary.AppendUvarint(reference, uint64(len(data))), codeOK
}

// LargeResponses holds a node's large responses until they are fetched. The zero value is empty. It
// is safe for concurrent use.
type LargeResponses struct {
	// MaxBytes, if set, replaces MaxLargeResponseBytes. Twice as much may be held. Beyond that,
	// requests with large responses are refused without effect.
	MaxBytes int

	mu    sync.Mutex
	byID  map[uint64]*heldResponse
	bytes int
}

func (l *LargeResponses) maxBytes() int { return cmp.Or(l.MaxBytes, MaxLargeResponseBytes) }

type heldResponse struct {
	data   []byte
	expiry *time.Timer
}

// hold adds a response, and reports whether there was room for it.
func (l *LargeResponses) hold(id uint64, data []byte) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.releaseLocked(id); l.bytes+len(data) > 2*l.maxBytes() {
		return false
	}
	if l.byID == nil {
		l.byID = map[uint64]*heldResponse{}
	}
	h := &heldResponse{data: data}
	//lint:allow clock the timer only frees memory, and the simulator holds no responses
	h.expiry = time.AfterFunc(holdTimeout, func() {
		l.mu.Lock()
		defer l.mu.Unlock()
		if l.byID[id] == h {
			l.releaseLocked(id)
		}
	})
	l.byID[id], l.bytes = h, l.bytes+len(data)
	return true
}

func (l *LargeResponses) releaseLocked(id uint64) {
	if h := l.byID[id]; h != nil {
		h.expiry.Stop()
		l.bytes -= len(h.data)
		delete(l.byID, id)
	}
}

// part answers a query of FetchLarge, with nothing if the response is unknown. Only a query beyond
// the end releases the response, because the one for the last part may be retried.
func (l *LargeResponses) part(request []byte) []byte {
	d := decoder{request}
	id, offset := d.next(), d.next()
	if l == nil || d.data == nil {
		return nil
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	h := l.byID[id]
	if h == nil || offset >= uint64(len(h.data)) {
		l.releaseLocked(id)
		return nil
	}
	h.expiry.Reset(holdTimeout)
	rest := h.data[offset:]
	return rest[:min(len(rest), PageBytes)]
}
