package client

// ForgetKeys makes a session unaware of its keys, as after commits whose answers were lost.
func (s *Session) ForgetKeys() {
	s.mu.Lock()
	defer s.mu.Unlock()
	clear(s.keys)
}

// Outlive gives a transaction an instant of which nothing is kept, as if its function were slow.
func (tx *Tx) Outlive() { tx.fix(1) }
