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
	"golang.org/x/net/http2/hpack"
)

// gRPC clients offer only HTTP/2 in the TLS handshake, but so do some HTTP clients and proxies. The
// content type of the first request tells them apart. Serving them all with net/http would be
// simpler, but gRPC is much slower through Port.OverHTTP.
//
// gRPC clients send no request before the server's SETTINGS, and may stay idle for long. Until the
// first request, the port therefore acts as the server: it exchanges SETTINGS and answers pings.
// The chosen server then reads all other frames, and sends SETTINGS of its own. Each side would get
// an acknowledgement that it does not expect, which is a protocol error, so those are dropped.

const (
	// maxSniffBytes limits what a client may send up to the end of its first request's headers.
	maxSniffBytes = 128 << 10

	// Sizes from RFC 9113.
	frameHeaderBytes   = 9
	defaultFrameBytes  = 16 << 10
	defaultHeaderTable = 4 << 10
)

var errNoPreface = errors.New("the client did not send the HTTP/2 preface")

func isGRPC(contentType string) bool { return strings.HasPrefix(contentType, "application/grpc") }

// http2Conn is a connection that a server can take over as if it were new.
type http2Conn struct {
	net.Conn
	grpc    bool   // the first request is a gRPC call
	unread  []byte // received and filtered
	in, out ackFilter
}

// sniffHTTP2 reads conn up to its first request. If that takes idleTimeout, or ctx ends first, it
// tells the client to reconnect and returns an error.
func sniffHTTP2(ctx context.Context, conn net.Conn, maxStreams int) (*http2Conn, error) {
	var seen bytes.Buffer
	r := io.TeeReader(io.LimitReader(conn, maxSniffBytes), &seen)
	frames := http2.NewFramer(conn, r)
	frames.SetMaxReadFrameSize(defaultFrameBytes)
	frames.ReadMetaHeaders = hpack.NewDecoder(defaultHeaderTable, nil)
	frames.MaxHeaderListSize = maxSniffBytes
	c := &http2Conn{Conn: conn, in: ackFilter{drop: 1}}

	_ = conn.SetDeadline(time.Now().Add(idleTimeout))
	keep := context.AfterFunc(ctx, func() { _ = conn.SetDeadline(time.Now()) })
	err := frames.WriteSettings(
		http2.Setting{ID: http2.SettingMaxConcurrentStreams, Val: uint32(maxStreams)})
	if err == nil {
		_, err = io.CopyN(io.Discard, r, int64(len(preface)))
	}
	if err == nil && seen.String() != preface {
		err = errNoPreface
	}
	if err == nil {
		err = c.awaitRequest(frames, &seen)
	}
	if !keep() {
		err = ctx.Err()
	}
	if err != nil { // no stream was processed, so clients retry a request that is on its way
		_ = conn.SetWriteDeadline(time.Now().Add(refusalTime))
		_ = frames.WriteGoAway(0, http2.ErrCodeNo, nil)
		return nil, err
	}
	c.unread = append([]byte(preface), c.in.filter(seen.Bytes()[len(preface):])...)
	return c, nil
}

// awaitRequest reads frames, which are copied to seen, until a request's headers are complete.
func (c *http2Conn) awaitRequest(frames *http2.Framer, seen *bytes.Buffer) error {
	for {
		before := seen.Len()
		frame, err := frames.ReadFrame()
		if _, malformed := errors.AsType[http2.StreamError](err); malformed {
			return nil // the HTTP server rejects it
		} else if err != nil {
			return err
		}
		switch f := frame.(type) {
		case *http2.SettingsFrame:
			if !f.IsAck() { // the server applies them before it reads any request
				c.out.drop++
				err = frames.WriteSettingsAck()
			}
		case *http2.PingFrame:
			seen.Truncate(before)
			if !f.IsAck() {
				err = frames.WritePing(true, f.Data)
			}
		case *http2.MetaHeadersFrame:
			for _, field := range f.RegularFields() {
				c.grpc = c.grpc || field.Name == "content-type" && isGRPC(field.Value)
			}
			return nil
		}
		if err != nil {
			return err
		}
	}
}

func (c *http2Conn) Read(b []byte) (int, error) {
	for len(c.unread) == 0 {
		c.unread = nil
		n, err := c.Conn.Read(b)
		if c.in.drop == 0 || n == 0 {
			return n, err
		}
		c.unread = c.in.filter(b[:n]) // the next read repeats an error
	}
	n := copy(b, c.unread)
	c.unread = c.unread[n:]
	return n, nil
}

func (c *http2Conn) Write(b []byte) (int, error) {
	if c.out.drop == 0 {
		return c.Conn.Write(b)
	}
	if _, err := c.Conn.Write(c.out.filter(b)); err != nil {
		return 0, err
	}
	return len(b), nil
}

// ackFilter removes the first acknowledgements of SETTINGS from a stream of frames.
type ackFilter struct {
	drop    int    // how many are still to be removed
	header  []byte // the start of a frame's header, held back until it is complete
	payload int    // how many bytes of the current frame are still to come
}

// filter takes the next bytes of the stream, and returns a copy of those to pass on.
func (f *ackFilter) filter(b []byte) (kept []byte) {
	for len(b) > 0 && f.drop > 0 {
		n := min(f.payload, len(b))
		kept, b, f.payload = append(kept, b[:n]...), b[n:], f.payload-n
		n = min(frameHeaderBytes-len(f.header), len(b))
		f.header, b = append(f.header, b[:n]...), b[n:]
		h, err := http2.ReadFrameHeader(bytes.NewReader(f.header))
		if err != nil { // incomplete
			break
		}
		if h.Type == http2.FrameSettings && h.Flags.Has(http2.FlagSettingsAck) && h.Length == 0 {
			f.drop--
		} else {
			kept = append(kept, f.header...)
		}
		f.header, f.payload = f.header[:0], int(h.Length)
	}
	return append(kept, b...)
}
