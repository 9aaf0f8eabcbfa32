package muxport

import (
	"net"
	"slices"

	"golang.org/x/net/http2"
)

const (
	// maxBacklog is how much of a server's output may wait before the server must. It exceeds the
	// credit that a mixedConn gives, but gRPC may have more from the time when it was alone.
	maxBacklog = 4 * creditStep
	// heldOverhead is the memory that a held frame takes besides its bytes.
	heldOverhead = 128
)

// backlog holds a server's DATA that waits for the window, and the frames that must follow it. It
// is guarded by mixedConn.mu. A frame stays in it until it has been sent.
type backlog struct {
	frames  []heldFrame
	bytes   int
	streams map[uint32]int // counts the frames of each
	others  int            // counts the frames other than DATA
}

// heldFrame is a frame or a header block.
type heldFrame struct {
	kind   http2.FrameType
	stream uint32
	size   int
	send   func() error
}

// count adds a frame to the totals if n is 1, and removes it if n is -1.
func (b *backlog) count(h heldFrame, n int) {
	b.bytes += n * (h.size + heldOverhead)
	if b.streams[h.stream] += n; b.streams[h.stream] == 0 {
		delete(b.streams, h.stream)
	}
	if h.kind != http2.FrameData {
		b.others += n
	}
}

// mustHold reports whether a frame may not overtake v's backlog.
func (v *virtualConn) mustHold(f frame) bool {
	v.m.mu.Lock()
	defer v.m.mu.Unlock()
	switch b := &v.backlog; {
	case f.kind() == http2.FrameData, f.kind() == http2.FrameSettings:
		return len(b.frames) > 0 // new settings may forbid what was sent under the old ones
	case f.kind() == http2.FrameWindowUpdate, f.kind() == http2.FramePing:
		return false
	case f.hasHeaders() && v == v.m.grpc && b.others > 0:
		return true // each block changes the table for the next
	default:
		return b.streams[f.stream()] > 0
	}
}

// sendInOrder calls send, either now or with a copy of f after v's backlog.
func (v *virtualConn) sendInOrder(f frame, send func(frame) error) error {
	if !v.mustHold(f) {
		return send(f)
	}
	f = slices.Clone(f)
	return v.hold(heldFrame{f.kind(), f.stream(), len(f), func() error { return send(f) }})
}

// hold adds to the backlog, and then waits until that can take more.
func (v *virtualConn) hold(h heldFrame) error {
	m := v.m
	if err := m.flush(); err != nil {
		return err
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	v.backlog.frames = append(v.backlog.frames, h)
	v.backlog.count(h, 1)
	v.starved = v.backlog.bytes > maxBacklog
	m.changed.Broadcast()
	for v.backlog.bytes > maxBacklog && !m.closed {
		m.changed.Wait()
	}
	if v.starved = false; m.closed {
		return net.ErrClosed
	}
	return nil
}

// sendBacklog sends v's backlog as the window allows, until the connection fails or is closed.
func (v *virtualConn) sendBacklog() {
	m, b := v.m, &v.backlog
	for {
		m.mu.Lock()
		for len(b.frames) == 0 && !m.closed {
			m.changed.Wait()
		}
		if m.closed {
			m.mu.Unlock()
			return
		}
		h := b.frames[0]
		m.mu.Unlock()
		if h.send() != nil || m.flush() != nil {
			return
		}
		m.mu.Lock()
		b.frames[0] = heldFrame{}
		b.frames = b.frames[1:]
		b.count(h, -1)
		m.changed.Broadcast()
		m.mu.Unlock()
	}
}
