package muxport

import (
	"bytes"
	"context"
	"errors"
	"io"
	"net"
	"strings"
	"time"

	"golang.org/x/net/http2"
)

// The content type of its first request chooses the server of an HTTP/2 connection. Serving them
// all with net/http would be simpler, but gRPC is much slower through Port.OverHTTP. Later requests
// may be of the other kind; see Port.OverHTTP and mixedConn.
//
// gRPC clients send no request before the server's SETTINGS, and may stay idle for long. Until the
// first request, the port therefore acts as the server: it exchanges SETTINGS, answers pings and
// rejects invalid frames. The chosen server then reads all frames but the pings, and sends SETTINGS
// of its own. Each side would get acknowledgements that it does not expect, which is a protocol
// error, so those are dropped. That requires one for each SETTINGS frame; see httpConn.

const (
	// maxHeaderBytes limits a header block, and what a client may send before its first request.
	maxHeaderBytes = 256 << 10
	// httpWindow is the HTTP server's flow-control window for a stream.
	httpWindow = 1 << 20
	// httpConnWindow is that for a connection. What a stream leaves unread counts against it, so it
	// must be larger, or one slow gRPC stream would stop all other requests.
	httpConnWindow = 4 * httpWindow
	// noRFC7540Priorities is a setting that only the first SETTINGS frame may change (RFC 9218,
	// section 2.1), so a server that sends it later needs it there. No server here promises to
	// follow those priorities.
	noRFC7540Priorities http2.SettingID = 0x9

	errProtocol = http2.ConnectionError(http2.ErrCodeProtocol)
)

// isGRPC reports whether a content type is gRPC's, and not for example gRPC-Web's.
func isGRPC(contentType string) bool {
	rest, ok := strings.CutPrefix(contentType, "application/grpc")
	return ok && (rest == "" || rest[0] == '+' || rest[0] == ';')
}

// http2Conn is a connection that a server can take over as if it were new.
type http2Conn struct {
	net.Conn
	grpc    bool   // the first request is a gRPC call
	unread  []byte // received and filtered
	credit  int64  // the sum of the client's WINDOW_UPDATE frames in unread
	in, out ackFilter
}

// sniffHTTP2 reads conn up to its first request, which has no deadline. If ctx ends first, it tells
// the client to reconnect and returns an error.
func (p *Port) sniffHTTP2(ctx context.Context, conn net.Conn) (*http2Conn, error) {
	window := uint32(min(max(p.CallWindow, defaultWindow), httpWindow))
	c := &http2Conn{Conn: conn, in: ackFilter{drop: 1}}
	c.out.granted = window - defaultWindow
	frames := http2.NewFramer(conn, nil)
	_ = conn.SetDeadline(time.Now().Add(sniffTimeout))
	err := frames.WriteSettings(
		http2.Setting{ID: http2.SettingMaxConcurrentStreams, Val: uint32(p.MaxStreams)},
		http2.Setting{ID: http2.SettingInitialWindowSize, Val: window},
		http2.Setting{ID: noRFC7540Priorities, Val: 1})
	if err == nil && c.out.granted > 0 {
		err = frames.WriteWindowUpdate(0, c.out.granted)
	}
	keep := context.AfterFunc(ctx, func() { _ = conn.SetDeadline(time.Now()) })
	c.unread = make([]byte, len(preface))
	if err == nil {
		_, err = io.ReadFull(conn, c.unread)
	}
	if err == nil && string(c.unread) != preface {
		err = errProtocol
	}
	if err == nil {
		_ = conn.SetDeadline(time.Time{})
		if err = ctx.Err(); err == nil { // or that may have cleared the deadline of its end
			err = c.awaitRequest(frames)
		}
	}
	if !keep() {
		err = ctx.Err()
	}
	if err != nil { // no stream was processed, so clients retry a request that is on its way
		code, _ := errors.AsType[http2.ConnectionError](err)
		_ = conn.SetWriteDeadline(time.Now().Add(refusalTime))
		_ = frames.WriteGoAway(0, http2.ErrCode(code), nil)
		return nil, err
	}
	return c, nil
}

// awaitRequest adds frames to c.unread until a request's headers are complete. The chosen server
// judges the request itself.
func (c *http2Conn) awaitRequest(out *http2.Framer) error {
	for request := newHeaderBlock(); len(c.unread) <= maxHeaderBytes; {
		f, err := readFrame(c.Conn, nil)
		switch {
		case err != nil:
		case c.out.drop == 0 && (f.kind() != http2.FrameSettings || f.has(http2.FlagSettingsAck)):
			err = errProtocol // the preface ends with SETTINGS
		case request.open || f.hasHeaders():
			err = request.add(f)
		default:
			err = c.answer(f, out)
		}
		if err != nil {
			return err
		} else if f.kind() == http2.FramePing {
			continue
		}
		if c.unread = append(c.unread, c.in.filter(f)...); request.size > 0 && !request.open {
			c.grpc = request.isGRPC()
			return nil
		}
	}
	return http2.ConnectionError(http2.ErrCodeEnhanceYourCalm)
}

// answer handles a frame that precedes the first request. Every stream is still idle, so there is
// none to reset, and all errors are connection errors.
func (c *http2Conn) answer(f frame, out *http2.Framer) error {
	parsed, err := http2.NewFramer(nil, bytes.NewReader(f)).ReadFrame()
	if _, ok := errors.AsType[http2.ConnectionError](err); ok {
		return err
	} else if err != nil {
		return errProtocol
	}
	switch f := parsed.(type) {
	case *http2.SettingsFrame:
		if err := f.ForeachSetting(http2.Setting.Valid); err != nil || f.IsAck() {
			return err
		}
		c.out.drop++ // the server applies them before it reads any request
		return out.WriteSettingsAck()
	case *http2.PingFrame:
		if !f.IsAck() {
			return out.WritePing(true, f.Data)
		}
	case *http2.WindowUpdateFrame:
		if f.StreamID != 0 {
			return errProtocol
		} else if c.credit += int64(f.Increment); defaultWindow+c.credit > maxWindow {
			return http2.ConnectionError(http2.ErrCodeFlowControl)
		}
	case *http2.PriorityFrame:
		if f.StreamDep == f.StreamID {
			return errProtocol
		}
	case *http2.DataFrame, *http2.PushPromiseFrame:
		return errProtocol
	case *http2.RSTStreamFrame:
		// gRPC ignores it, so a client may cancel a call whose headers it has not sent yet.
	}
	return nil
}

func (c *http2Conn) Read(b []byte) (int, error) {
	for len(c.unread) == 0 {
		c.unread = nil
		n, err := c.Conn.Read(b)
		if c.in.done() || n == 0 {
			return n, err
		}
		c.unread = c.in.filter(b[:n]) // the next read repeats an error
	}
	n := copy(b, c.unread)
	c.unread = c.unread[n:]
	return n, nil
}

func (c *http2Conn) Write(b []byte) (int, error) {
	if c.out.done() {
		return c.Conn.Write(b)
	}
	if _, err := c.Conn.Write(c.out.filter(b)); err != nil {
		return 0, err
	}
	return len(b), nil
}

// ackFilter removes from a stream of frames what the port has already sent or expects: the first
// acknowledgements of SETTINGS, and the first bytes of the connection's window.
type ackFilter struct {
	drop    int    // how many acknowledgements are still to be removed
	granted uint32 // how many bytes are still to be taken off WINDOW_UPDATE frames
	start   frame  // the start of a frame, held back until it can be judged
	payload int    // how many bytes of the current frame are still to come
}

func (f *ackFilter) done() bool { return f.drop == 0 && f.granted == 0 }

// filter takes the next bytes of the stream, and returns a copy of those to pass on.
func (f *ackFilter) filter(b []byte) (kept []byte) {
	fill := func(size int) bool {
		n := min(max(size-len(f.start), 0), len(b))
		f.start, b = append(f.start, b[:n]...), b[n:]
		return len(f.start) >= size
	}
	for len(b) > 0 && !f.done() {
		n := min(f.payload, len(b))
		kept, b, f.payload = append(kept, b[:n]...), b[n:], f.payload-n
		if !fill(frameHeaderBytes) {
			break
		}
		switch h := f.start; {
		case h.kind() == http2.FrameWindowUpdate && h.stream() == 0 && f.granted > 0:
			if !fill(frameHeaderBytes + 4) {
				return kept
			}
			repaid := min(f.granted, f.start.number())
			if f.granted -= repaid; repaid < f.start.number() {
				kept = append(kept, numberFrame(h.kind(), 0, f.start.number()-repaid)...)
			}
		case h.kind() == http2.FrameSettings && h.has(http2.FlagSettingsAck) && h.length() == 0 &&
			f.drop > 0:
			f.drop--
		default:
			kept, f.payload = append(kept, h...), h.length()
		}
		f.start = f.start[:0]
	}
	return append(kept, b...)
}
