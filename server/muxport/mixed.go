package muxport

import (
	"bufio"
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"io"
	"net"
	"slices"
	"sync"
	"time"

	"golang.org/x/net/http2"
)

// A proxy that pools HTTP/2 connections sends HTTP requests on one that began with gRPC calls. The
// gRPC server cannot serve them, and its streams cannot move. So both servers share the connection:
// each has a virtual one, with only its own streams. They keep the client's stream IDs, and control
// the flow of their streams. What belongs to the whole connection is divided as follows.
//
//   - Settings. The client has gRPC's. The HTTP server accepts all that those allow.
//   - Header compression. gRPC's responses keep the client's dynamic table. All other header blocks
//     are encoded again, without a table.
//   - The window for sending. gRPC has been granted all of it, and a grant cannot be revoked. Both
//     servers are therefore given credit freely, and their DATA waits in a backlog for the real
//     window. Other frames overtake it where the protocol allows.
//   - The window for receiving. gRPC has opened it, and each server returns what it has received.
//   - PING. Neither server answers, because gRPC limits pings by the traffic that it sees, and
//     either may be waiting for the window.
//   - GOAWAY. Either server may send it. The other's streams count as processed, and can finish.

const (
	// mixedWindow is the HTTP server's window for receiving. It must be at least gRPC's.
	mixedWindow = 32 << 20
	// maxInbox is how much a server may have unread before the client must wait. gRPC stops reading
	// while it cannot write, so a server that waits for the window may have up to mixedWindow: the
	// client's WINDOW_UPDATE could come after that. The connection is closed beyond it.
	maxInbox = 64 << 10
	// creditStep is the amount in which servers get credit for sending.
	creditStep = 256 << 10
	// maxPings is how many acknowledgements a client may leave unread before it must wait.
	maxPings = 64
)

var errServerDone = errors.New("a server has closed the connection")

// mixedConn is a connection that carries streams of both servers.
type mixedConn struct {
	conn       *grpcConn
	grpc, http *virtualConn
	writable   chan struct{} // closed once gRPC has completed the frame that it was writing
	pings      chan frame    // acknowledgements to send

	outMu sync.Mutex
	out   *bufio.Writer

	mu      sync.Mutex // also guards conn.last
	changed sync.Cond
	streams map[uint32]struct{} // those of the HTTP server whose responses have not ended
	limit   uint32              // later streams are ignored, because of a GOAWAY
	closed  bool
}

// virtualConn is one server's part of a mixedConn.
type virtualConn struct {
	net.Conn // for its addresses
	m        *mixedConn
	writer   *io.PipeWriter
	output   *io.PipeReader
	sent     int // bytes of DATA for which it has no new credit yet

	// Guarded by mixedConn.mu.
	inbox    bytes.Buffer
	backlog  backlog
	starved  bool // its backlog is full
	goneAway bool // it has announced a graceful stop
	closed   bool
	ended    bool // it is closed, and all its output is forwarded
}

// newMixedConn requires c.writeMu.
func newMixedConn(c *grpcConn) *mixedConn {
	m := &mixedConn{
		conn: c, writable: make(chan struct{}), out: bufio.NewWriter(c.Conn),
		streams: map[uint32]struct{}{}, limit: maxStreamID,
		pings: make(chan frame, maxPings),
	}
	m.changed.L = &m.mu
	m.grpc, m.http = &virtualConn{Conn: c.Conn, m: m}, &virtualConn{Conn: c.Conn, m: m}
	m.http.inbox.WriteString(preface)
	m.http.inbox.Write(m.httpSettings())
	for _, v := range []*virtualConn{m.grpc, m.http} {
		v.output, v.writer = io.Pipe()
		v.backlog.streams = map[uint32]int{}
		v.inbox.Write(numberFrame(http2.FrameWindowUpdate, 0, 2*creditStep))
	}
	if m.grpc.goneAway = c.goneAway; c.goneAway {
		m.limit = c.last
	}
	return m
}

// httpSettings returns the only setting of the client that concerns the HTTP server.
func (m *mixedConn) httpSettings() frame {
	id := binary.BigEndian.AppendUint16(nil, uint16(http2.SettingInitialWindowSize))
	window := m.conn.streamWindow.Load()
	return newFrame(http2.FrameSettings, 0, 0, binary.BigEndian.AppendUint32(id, window))
}

// run forwards frames until the connection or ctx ends. The client's input begins with unread.
func (m *mixedConn) run(ctx context.Context, web *Listener, unread []byte) {
	ctx, cancel := context.WithCancel(ctx)
	var running sync.WaitGroup
	defer running.Wait()
	defer cancel()
	running.Go(func() {
		<-ctx.Done()
		m.close()
	})
	for _, v := range []*virtualConn{m.grpc, m.http} {
		running.Go(func() {
			defer cancel()
			v.sendBacklog()
		})
		running.Go(func() {
			select {
			case <-m.writable:
				if m.forwardOutput(v) != nil {
					cancel()
				}
			case <-ctx.Done():
			}
		})
	}
	defer close(m.pings)
	running.Go(func() {
		select {
		case <-m.writable:
		case <-ctx.Done():
		}
		for ack := range m.pings {
			if ctx.Err() == nil && (m.send(ack) != nil || m.flush() != nil) {
				cancel()
			}
		}
	})
	web.Deliver(m.http)
	// Like gRPC, close the connection after a framing error, without a GOAWAY.
	_ = m.forwardInput(bufio.NewReader(io.MultiReader(bytes.NewReader(unread), m.conn.Conn)))
}

func (m *mixedConn) close() {
	m.mu.Lock()
	m.closed = true
	m.changed.Broadcast()
	m.mu.Unlock()
	_ = m.grpc.output.Close()
	_ = m.http.output.Close()
	_ = m.conn.Conn.Close()
}

// forwardInput gives the client's frames to the servers, starting with the decoded request.
func (m *mixedConn) forwardInput(r io.Reader) error {
	var f frame
	for err := m.routeHeaders(); ; {
		if err == nil {
			f, err = readFrame(r, f)
		}
		if err != nil {
			return err
		}
		var complete bool
		if complete, err = m.conn.observe(f); err == nil && complete {
			err = m.routeHeaders()
		} else if err == nil && !f.hasHeaders() {
			err = m.routeFrame(f)
		}
	}
}

func (m *mixedConn) routeHeaders() error {
	h := m.conn.request
	frames := h.encode(defaultHeaderTable)
	m.mu.Lock()
	defer m.mu.Unlock()
	if h.stream > m.limit {
		return nil
	}
	if h.stream > m.conn.last {
		if m.conn.last = h.stream; !h.isGRPC() {
			m.streams[h.stream] = struct{}{}
		}
	} else if m.serverOf(h.stream) == m.grpc && !h.isGRPC() {
		return nil // trailers that came after the response
	}
	to := m.serverOf(h.stream)
	if to == m.http {
		frames = append(frames, h.resetIfMalformed()...)
	}
	return to.deliver(frames)
}

func (m *mixedConn) routeFrame(f frame) error {
	if f.kind() == http2.FramePing && !f.has(http2.FlagPingAck) && f.length() == 8 &&
		f.stream() == 0 {
		m.pings <- newFrame(http2.FramePing, http2.FlagPingAck, 0, f.payload())
		return nil
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	to := m.serverOf(f.stream())
	switch f.kind() {
	case http2.FrameWindowUpdate:
		if f.stream() == 0 {
			m.changed.Broadcast()
			return nil
		}
	case http2.FrameSettings:
		if !f.has(http2.FlagSettingsAck) {
			m.http.inject(m.httpSettings())
		}
	case http2.FrameRSTStream:
		delete(m.streams, f.stream())
		m.closeIfDrained()
	}
	return to.deliver(f)
}

// serverOf returns who gets the frames of a stream. gRPC discards those of streams that have ended,
// and returns their part of the window.
func (m *mixedConn) serverOf(stream uint32) *virtualConn {
	if _, ok := m.streams[stream]; ok {
		return m.http
	}
	return m.grpc
}

// forwardOutput sends a server's frames to the client. After an error, the connection must close.
func (m *mixedConn) forwardOutput(v *virtualConn) (err error) {
	r := bufio.NewReader(v.output)
	forward := m.grpcOutput()
	if v == m.http {
		forward = m.httpOutput()
	}
	for f := frame(nil); err == nil; {
		if f, err = readFrame(r, f); err != nil {
			break
		}
		switch f.kind() {
		case http2.FrameData:
			err = m.forwardData(v, f)
		case http2.FrameGoAway:
			err = m.sendGoAway(v, f)
		default:
			err = forward(f)
		}
		if err == nil && r.Buffered() == 0 {
			err = m.flush()
		}
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	for errors.Is(err, io.EOF) && len(v.backlog.frames) > 0 && !m.closed {
		m.changed.Wait()
	}
	if v.ended = true; !errors.Is(err, io.EOF) || !v.goneAway {
		return errServerDone
	} else if v == m.http && len(m.streams) > 0 {
		return errServerDone
	}
	m.closeIfDrained()
	return nil
}

// grpcOutput returns the function that forwards gRPC's frames other than DATA and GOAWAY.
func (m *mixedConn) grpcOutput() func(frame) error {
	var block []byte // nothing may come between its frames
	return func(f frame) error {
		if block = append(block, f...); f.hasHeaders() && !f.has(http2.FlagHeadersEndHeaders) {
			return nil
		}
		defer func() { block = block[:0] }()
		return m.grpc.sendInOrder(block, m.sendGRPC)
	}
}

// httpOutput is like grpcOutput, for the HTTP server.
func (m *mixedConn) httpOutput() func(frame) error {
	response, opened := newHeaderBlock(), false
	return func(f frame) error {
		switch {
		case f.hasHeaders():
			if err := response.add(f); err != nil || response.open {
				return err
			}
			if !m.http.mustHold(f) {
				return m.sendResponse(response)
			}
			held := *response
			held.fields = slices.Clone(held.fields)
			send := func() error { return m.sendResponse(&held) }
			return m.http.hold(heldFrame{f.kind(), f.stream(), held.size, send})
		case f.kind() == http2.FrameSettings:
			if !f.has(http2.FlagSettingsAck) {
				m.mu.Lock()
				defer m.mu.Unlock()
				m.http.inject(newFrame(http2.FrameSettings, http2.FlagSettingsAck, 0, nil))
			}
			return nil
		case f.kind() == http2.FrameWindowUpdate && f.stream() == 0 && !opened:
			opened = true // to mixedWindow
			return nil
		case f.kind() == http2.FrameRSTStream:
			return m.http.sendInOrder(f, func(f frame) error {
				defer m.endStream(f.stream())
				return m.send(f)
			})
		}
		return m.send(f)
	}
}

// forwardData sends as much of a DATA frame as it can at once, and holds the rest.
func (m *mixedConn) forwardData(v *virtualConn, f frame) (err error) {
	if !v.mustHold(f) {
		if f, err = m.sendData(v, f, false); f == nil {
			return err
		}
	}
	rest := slices.Clone(f)
	return v.hold(heldFrame{f.kind(), f.stream(), len(f), func() (err error) {
		for rest != nil && m.flush() == nil {
			rest, err = m.sendData(v, rest, true)
		}
		return err
	}})
}

// sendData sends the part of a DATA frame that the window allows, and returns a frame with the
// rest, if there is any. Neither server pads.
func (m *mixedConn) sendData(v *virtualConn, f frame, wait bool) (rest frame, err error) {
	n := m.takeWindow(v, f.length(), wait && f.length() > 0)
	switch {
	case n == f.length():
		if f.has(http2.FlagDataEndStream) {
			defer m.endStream(f.stream())
		}
		return nil, m.send(f)
	case n == 0 && wait:
		return nil, net.ErrClosed
	case n == 0:
		return f, nil
	}
	if err := m.send(newFrame(http2.FrameData, 0, f.stream(), f.payload()[:n])); err != nil {
		return nil, err
	}
	return newFrame(http2.FrameData, http2.Flags(f[4]), f.stream(), f.payload()[n:]), nil
}

// takeWindow takes up to n bytes of the window for v, and renews v's credit.
func (m *mixedConn) takeWindow(v *virtualConn, n int, wait bool) int {
	m.mu.Lock()
	defer m.mu.Unlock()
	for wait && m.conn.window.Load() <= 0 && !m.closed {
		m.changed.Wait()
	}
	n = int(min(int64(n), m.conn.window.Load()))
	m.conn.window.Add(-int64(n))
	if v.sent += n; v.sent >= creditStep {
		v.sent -= creditStep
		v.inject(numberFrame(http2.FrameWindowUpdate, 0, creditStep))
	}
	return n
}

// sendGoAway forwards a GOAWAY. Clients repeat the requests after its last stream, so that must
// include all that the other server may have processed.
func (m *mixedConn) sendGoAway(v *virtualConn, f frame) error {
	var refused []byte
	m.mu.Lock()
	for stream := range m.streams {
		if v == m.http && stream > f.number() { // the server ignores it
			delete(m.streams, stream)
			code := uint32(http2.ErrCodeRefusedStream)
			refused = append(refused, numberFrame(http2.FrameRSTStream, stream, code)...)
		}
	}
	m.limit = min(m.limit, max(f.number(), m.conn.last))
	binary.BigEndian.PutUint32(f.payload(), m.limit)
	v.goneAway = http2.ErrCode(binary.BigEndian.Uint32(f.payload()[4:])) == http2.ErrCodeNo
	m.mu.Unlock()
	return m.send(append(refused, f...))
}

func (m *mixedConn) endStream(stream uint32) {
	m.mu.Lock()
	defer m.mu.Unlock()
	delete(m.streams, stream)
	m.closeIfDrained()
}

// closeIfDrained ends the input once gRPC has stopped and the last HTTP response has ended. The
// delay lets the client read that: closing with unread data would reset the connection.
func (m *mixedConn) closeIfDrained() {
	if m.grpc.ended && len(m.streams) == 0 {
		_ = m.conn.SetReadDeadline(time.Now().Add(refusalTime))
	}
}

func (m *mixedConn) send(frames []byte) error {
	m.outMu.Lock()
	defer m.outMu.Unlock()
	_, err := m.out.Write(frames)
	return err
}

// sendGRPC sends a frame or a header block of gRPC.
func (m *mixedConn) sendGRPC(f frame) error {
	m.outMu.Lock()
	defer m.outMu.Unlock()
	if f.kind() == http2.FrameSettings && f.has(http2.FlagSettingsAck) {
		m.conn.table.acknowledge()
	}
	_, err := m.out.Write(f)
	return err
}

// sendResponse sends a header block of the HTTP server. No acknowledgement can change the table's
// size between its encoding and its sending.
func (m *mixedConn) sendResponse(h *headerBlock) error {
	if h.endStream {
		defer m.endStream(h.stream)
	}
	m.outMu.Lock()
	defer m.outMu.Unlock()
	_, err := m.out.Write(h.encode(m.conn.table.size()))
	return err
}

func (m *mixedConn) flush() error {
	m.outMu.Lock()
	defer m.outMu.Unlock()
	return m.out.Flush()
}

// deliver is like inject, but then waits until the server can take more.
func (v *virtualConn) deliver(frames []byte) error {
	v.inject(frames)
	for v.inbox.Len() > maxInbox && !v.starved && !v.closed && !v.m.closed {
		v.m.changed.Wait()
	}
	if v.inbox.Len() > mixedWindow {
		return http2.ConnectionError(http2.ErrCodeEnhanceYourCalm)
	}
	return nil
}

// inject adds whole frames to the server's input. It requires mixedConn.mu.
func (v *virtualConn) inject(frames []byte) {
	if !v.closed {
		v.inbox.Write(frames)
		v.m.changed.Broadcast()
	}
}

func (v *virtualConn) Read(b []byte) (int, error) {
	v.m.mu.Lock()
	defer v.m.mu.Unlock()
	for v.inbox.Len() == 0 && !v.closed && !v.m.closed {
		v.m.changed.Wait()
	}
	n, err := v.inbox.Read(b)
	if v.inbox.Len() == 0 && v.inbox.Cap() > maxInbox {
		v.inbox = bytes.Buffer{}
	}
	v.m.changed.Broadcast()
	return n, err
}

func (v *virtualConn) Write(b []byte) (int, error) { return v.writer.Write(b) }

// Close closes the real connection too, unless the server has stopped gracefully.
func (v *virtualConn) Close() error {
	v.m.mu.Lock()
	v.closed, v.inbox = true, bytes.Buffer{}
	graceful := v.goneAway
	v.m.changed.Broadcast()
	v.m.mu.Unlock()
	if !graceful {
		v.m.close()
	}
	return v.writer.Close()
}

// A server's deadlines must not affect the other's streams.

func (*virtualConn) SetDeadline(time.Time) error      { return nil }
func (*virtualConn) SetReadDeadline(time.Time) error  { return nil }
func (*virtualConn) SetWriteDeadline(time.Time) error { return nil }
