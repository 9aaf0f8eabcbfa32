package watchservice

import (
	"github.com/flotilla-kv/flotilla/internal/membudget"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// read returns a watch's next response. Without the memory for it, it returns a refusal, after
// which the client resumes the watch from the last version that it received.
func (s *Session) read(x *watch, maxBytes int) *kv.Response {
	resp := x.source.Next(maxBytes)
	if resp == nil || s.claim == nil {
		return resp
	}
	if n := resp.DataBytes(); n > membudget.Small {
		s.reserved = true
		// A version cannot be split, so none is too large.
		n = min(n, s.claim.Conn().Budget().Largest()-s.claim.Held())
		if refusal := s.claim.GrowOrRefuse(n); refusal != nil {
			return refusal
		}
	}
	return resp
}

// release releases the memory of the responses that have been sent.
func (s *Session) release() {
	if s.reserved {
		s.claim.Set(0)
		s.reserved = false
	}
}
