package muxport

import (
	"bytes"
	"net"
	"slices"
	"sync"
	"sync/atomic"

	"golang.org/x/net/http2"
)

// grpcConn is an HTTP/2 connection as the gRPC server sees it. While all requests are gRPC calls,
// it passes every byte through, in the server's own goroutines and buffers. It only follows the
// state that a mixedConn needs to take over at the first other request.
type grpcConn struct {
	net.Conn
	// start runs a new mixedConn, whose input begins with unread.
	start func(m *mixedConn, unread []byte)
	mixed atomic.Pointer[mixedConn]
	// window is what the client's flow control lets the connection send.
	window atomic.Int64

	// Owned by the goroutine that reads.
	request   *headerBlock
	last      uint32 // the highest stream that was given to a server
	ready     []byte // inspected, but too much for the caller of Read
	held      []byte // an incomplete frame other than DATA, or an incomplete header block
	inspected int    // offset of the next frame, from the start of held

	// The client's settings.
	streamWindow atomic.Uint32
	table        headerTable

	// writeMu is not held while writing, because a client may not read until it has been read from.
	writeMu  sync.Mutex
	writing  bool
	written  frameCursor
	goneAway bool
}

func newGRPCConn(conn net.Conn, start func(*mixedConn, []byte)) *grpcConn {
	c := &grpcConn{Conn: conn, start: start, request: newHeaderBlock(), inspected: len(preface)}
	c.window.Store(defaultWindow)
	c.streamWindow.Store(defaultWindow)
	return c
}

func (c *grpcConn) Read(b []byte) (int, error) {
	for len(c.ready) == 0 && len(b) > 0 {
		c.ready = nil
		if m := c.mixed.Load(); m != nil {
			return m.grpc.Read(b)
		}
		data, inPlace := b, len(c.held) < len(b)
		if inPlace {
			copy(b, c.held)
		} else {
			data = slices.Grow(c.held, len(b))[:len(c.held)+len(b)]
		}
		n, err := c.Conn.Read(data[len(c.held):])
		if n == 0 { // otherwise the next read repeats an error
			return 0, err
		}
		data = data[:len(c.held)+n]
		pass, mixed, err := c.inspect(data)
		if err != nil {
			return 0, err
		}
		if c.held = nil; mixed {
			c.mix(bytes.Clone(data[pass+c.inspected:]))
		} else if pass < len(data) {
			if c.held = data[pass:]; inPlace {
				c.held = bytes.Clone(c.held)
			}
		}
		if !inPlace {
			c.ready = data[:pass]
		} else if pass > 0 {
			return pass, nil
		}
	}
	n := copy(b, c.ready)
	c.ready = c.ready[n:]
	return n, nil
}

// inspect returns how much of data is for gRPC. It stops after a request that is not.
func (c *grpcConn) inspect(data []byte) (pass int, mixed bool, err error) {
	next := c.inspected
	for !mixed {
		if !c.request.open {
			pass = min(next, len(data))
		}
		if len(data)-next < frameHeaderBytes {
			break
		}
		f := frame(data[next:])
		size := frameHeaderBytes + f.length()
		if f.length() > defaultFrameBytes {
			return 0, false, http2.ConnectionError(http2.ErrCodeFrameSize)
		} else if f.kind() == http2.FrameData && !c.request.open {
			next += size
			continue
		} else if size > len(f) {
			break
		}
		next += size
		if complete, err := c.observe(f[:size]); err != nil {
			return 0, false, err
		} else if complete && c.request.stream > c.last {
			if mixed = !c.request.isGRPC(); !mixed {
				c.last = c.request.stream
			}
		}
	}
	c.inspected = next - pass
	return pass, mixed, nil
}

// observe records the effect of a client's frame, and reports whether it completes c.request. The
// servers reject the frames that are malformed.
func (c *grpcConn) observe(f frame) (complete bool, err error) {
	switch {
	case c.request.open || f.hasHeaders():
		err = c.request.add(f)
		return !c.request.open, err
	case f.kind() == http2.FrameWindowUpdate && f.stream() == 0:
		c.window.Add(int64(f.number()))
	case f.kind() == http2.FrameSettings && !f.has(http2.FlagSettingsAck):
		c.streamWindow.Store(f.setting(http2.SettingInitialWindowSize, c.streamWindow.Load()))
		c.table.request(f)
	}
	return false, nil
}

// mix hands the connection to a mixedConn, at the request that was just decoded.
func (c *grpcConn) mix(unread []byte) {
	c.writeMu.Lock()
	defer c.writeMu.Unlock()
	m := newMixedConn(c)
	if !c.writing && c.written.atBoundary() {
		close(m.writable)
	}
	c.mixed.Store(m)
	c.start(m, unread)
}

// Write must not be called concurrently.
func (c *grpcConn) Write(b []byte) (int, error) {
	c.writeMu.Lock()
	m, direct := c.mixed.Load(), 0
	for direct < len(b) && (m == nil || !c.written.atBoundary()) {
		n, header := c.written.advance(b[direct:])
		if direct += n; header == nil {
			continue
		}
		switch header.kind() {
		case http2.FrameData:
			c.window.Add(-int64(header.length()))
		case http2.FrameSettings:
			if header.has(http2.FlagSettingsAck) {
				c.table.acknowledge()
			}
		case http2.FrameGoAway:
			c.goneAway = true
		}
	}
	c.writing = direct > 0
	c.writeMu.Unlock()
	if direct > 0 {
		if n, err := c.writeDirectly(b[:direct]); err != nil {
			return n, err
		}
	}
	if direct == len(b) {
		return direct, nil
	}
	n, err := m.grpc.Write(b[direct:])
	return direct + n, err
}

func (c *grpcConn) writeDirectly(b []byte) (int, error) {
	n, err := c.Conn.Write(b)
	c.writeMu.Lock()
	defer c.writeMu.Unlock()
	c.writing = false
	if m := c.mixed.Load(); m != nil && c.written.atBoundary() {
		close(m.writable)
	}
	return n, err
}

func (c *grpcConn) Close() error {
	if m := c.mixed.Load(); m != nil {
		return m.grpc.Close()
	}
	return c.Conn.Close()
}
