package client

import "time"

// Deadline returns the time before which the session cannot expire, on this process's clock. Every
// acknowledged keep-alive extends it. Work that must stop before a lock passes to another process
// should begin to wind down when the deadline comes close, because [Session.Done] leaves almost no
// time. [Client.EndSession] can end a session before its deadline.
func (s *Session) Deadline() time.Time {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.until
}
