package latch

// noteQueued is called after each of the hold's keys and spans has been queued, in order.
func (h *Hold) noteQueued() {
	if h.blockers == 0 {
		h.unblocked++
	}
}

// BlockedKey returns the first key on which a waiting hold met a conflict, or the start of that
// span. It returns "" if the hold is not waiting.
func (h *Hold) BlockedKey() (key string) {
	if !h.Waiting() {
		return ""
	}
	skip := h.unblocked
	h.each(func(s Span, _ bool) {
		if skip == 0 {
			key = s.Start
		}
		skip--
	})
	return key
}
