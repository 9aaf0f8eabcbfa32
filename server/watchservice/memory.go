package watchservice

import (
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/server/membudget"
)

// What a stream and an idle watch take; see membudget.WatchCost.
const streamBytes, readBuffer, watchBytes = 24 << 10, 128 << 10, 640

// admit counts a new watch, and with the first one also the stream. Native watches are essential,
// because the open watches of the other APIs depend on them. The caller holds s.mu.
func (s *Session) admit(r *kv.Request, user string) (_ *membudget.Watch, err error) {
	if s.claim == nil {
		return nil, nil
	}
	cost := membudget.WatchCost{
		Bytes: streamBytes, ReadBuffer: readBuffer, Essential: true, User: user,
	}
	if s.idle == nil {
		if s.idle, err = s.claim.Conn().AdmitWatch(cost); err != nil {
			return nil, err
		}
	}
	cost.Bytes = watchBytes + len(r.Key) + len(r.End) + len(r.Value)
	return s.claim.Conn().AdmitWatch(cost)
}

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
