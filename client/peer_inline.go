package client

import "github.com/flotilla-kv/flotilla/proto/kv"

// The writer goroutine lets concurrent callers share frames. With few calls in flight there is
// nothing to share, and waking it only adds latency. The goroutine that has queued a request then
// sends it inline, at the end of its step. It must never wait for the stream, because it has a
// deadline or other work, so it leaves the queue to the writer unless the stream is idle.

// maxInlineAttempts is the number of attempts in flight up to which requests are sent inline.
const maxInlineAttempts = 4

// inlinePeers lists the peers whose queues the current step will send. Unused elements are nil.
type inlinePeers [maxInlineAttempts]*peer

// add reports whether p is in the list now.
func (l *inlinePeers) add(p *peer) bool {
	for i := range l {
		if l[i] == nil || l[i] == p {
			l[i] = p
			return true
		}
	}
	return false
}

// send must be called without Client.mu.
func (l *inlinePeers) send() {
	for _, p := range l {
		if p != nil && !p.sendInline() {
			p.wakeWriter()
		}
	}
}

// defersWakeLocked reports whether the step takes responsibility for a request that it has queued.
// It does so only while there is a stream, at whose end the writer empties the queue in any case.
func (c *Client) defersWakeLocked(p *peer) bool {
	return c.mu.core.Attempts() <= maxInlineAttempts && p.stream.Load() != nil && c.mu.inline.add(p)
}

// sendInline sends the queue, and returns false if that might have blocked.
func (p *peer) sendInline() bool {
	if !p.sending.TryLock() {
		return false
	}
	defer p.sending.Unlock()
	s := p.stream.Load()
	if s == nil || !s.backlog.Empty() {
		return false
	}
	q, ok := p.drainFrame()
	if ok {
		// An error also ends the stream's reader, and the writer then reports the requests as lost.
		_ = p.send(s, q)
	}
	return ok
}

// drainFrame is like drain, but fails if the queue needs several frames.
func (p *peer) drainFrame() ([]kv.Request, bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if frameLen(p.mu.queue) < len(p.mu.queue) {
		return nil, false
	}
	return p.drainLocked(), true
}

// setStream sets the stream on which requests may be sent inline. It waits for a send in progress.
func (p *peer) setStream(s *nodeStream) {
	p.sending.Lock()
	defer p.sending.Unlock()
	p.stream.Store(s)
}
