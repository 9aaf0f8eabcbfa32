package muxport

import (
	"encoding/binary"
	"io"
	"net"
	"slices"
	"sync"

	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"
)

// httpConn is an HTTP/2 connection that began with an HTTP request, as net/http sees it. It adapts
// the client's frames where net/http departs from RFC 9113 and gRPC does not.
//
//   - net/http sends one acknowledgement for all the SETTINGS frames that arrive while it writes.
//     It is therefore given each only after it has acknowledged the previous one. Like gRPC, the
//     connection thus stops reading from a client that does not read its acknowledgements.
//   - It closes the connection if a frame repeats a setting; see distinctSettings.
//   - It does not reset a request that has headers of HTTP/1; see resetIfMalformed.
type httpConn struct {
	net.Conn
	unacknowledged chan struct{} // full while the server owes an acknowledgement
	closed         chan struct{}
	closeOnce      sync.Once

	// Owned by the goroutine that reads.
	header  [frameHeaderBytes]byte
	unread  []byte
	direct  int          // bytes that follow unread and need no inspection
	request *headerBlock // nil after an error, which is left to the server

	written frameCursor // owned by the goroutine that writes
}

func newHTTPConn(conn net.Conn) *httpConn {
	return &httpConn{
		Conn: conn, unacknowledged: make(chan struct{}, 1), closed: make(chan struct{}),
		direct: len(preface), request: newHeaderBlock(),
	}
}

func (c *httpConn) Read(b []byte) (n int, err error) {
	if len(c.unread) == 0 && c.direct == 0 {
		if c.unread, err = c.nextFrame(); err != nil {
			return 0, err
		}
	}
	if len(c.unread) > 0 {
		n = copy(b, c.unread)
		c.unread = c.unread[n:]
		return n, nil
	}
	n, err = c.Conn.Read(b[:min(len(b), c.direct)])
	c.direct -= n
	return n, err
}

// nextFrame returns what the server gets for the client's next frame, apart from c.direct.
func (c *httpConn) nextFrame() ([]byte, error) {
	f := frame(c.header[:])
	if _, err := io.ReadFull(c.Conn, f); err != nil {
		return nil, err
	}
	settings := f.kind() == http2.FrameSettings && !f.has(http2.FlagSettingsAck)
	if f.length() > defaultFrameBytes || !settings && (!f.hasHeaders() || c.request == nil) {
		c.direct = f.length()
		return f, nil
	}
	f = slices.Grow(f, f.length())[:frameHeaderBytes+f.length()]
	if _, err := io.ReadFull(c.Conn, f.payload()); err != nil {
		return nil, err
	}
	switch {
	case settings:
		select {
		case c.unacknowledged <- struct{}{}:
			return distinctSettings(f), nil
		case <-c.closed:
			return nil, net.ErrClosed
		}
	case c.request.add(f) != nil:
		c.request = nil
	case !c.request.open:
		f = append(f, c.request.resetIfMalformed()...)
		c.request.fields = nil // an idle connection need not keep them
	}
	return f, nil
}

func (c *httpConn) Write(b []byte) (int, error) {
	for rest := b; len(rest) > 0; {
		n, f := c.written.advance(rest)
		if f != nil && f.kind() == http2.FrameSettings && f.has(http2.FlagSettingsAck) {
			select {
			case <-c.unacknowledged:
			default:
			}
		}
		rest = rest[n:]
	}
	return c.Conn.Write(b)
}

func (c *httpConn) Close() error {
	c.closeOnce.Do(func() { close(c.closed) })
	return c.Conn.Close()
}

// distinctSettings returns a SETTINGS frame that has each setting of f once, with its last value.
// The header table gets its lowest size, which the encoder must confirm and may keep using (RFC
// 7541, section 4.2). A malformed frame is returned as it is.
func distinctSettings(f frame) frame {
	if f.length()%6 != 0 {
		return f
	}
	var kept []byte
	offsets := map[http2.SettingID]int{}
	for s := range slices.Chunk(f.payload(), 6) {
		id, value := http2.SettingID(binary.BigEndian.Uint16(s)), binary.BigEndian.Uint32(s[2:])
		at, repeated := offsets[id]
		switch {
		case http2.Setting{ID: id, Val: value}.Valid() != nil:
			return f
		case !repeated:
			offsets[id], kept = len(kept), append(kept, s...)
		case id != http2.SettingHeaderTableSize || value < binary.BigEndian.Uint32(kept[at+2:]):
			copy(kept[at:], s)
		}
	}
	return newFrame(http2.FrameSettings, 0, f.stream(), kept)
}

// resetIfMalformed returns the frame that must follow the latest block to net/http, if any. A
// request with a connection-specific field is a stream error (RFC 9113, section 8.2.2), but
// net/http only answers it with status 400. An empty WINDOW_UPDATE is the same stream error.
func (h *headerBlock) resetIfMalformed() frame {
	if !slices.ContainsFunc(h.fields, isConnectionSpecific) {
		return nil
	}
	return numberFrame(http2.FrameWindowUpdate, h.stream, 0)
}

func isConnectionSpecific(f hpack.HeaderField) bool {
	switch f.Name {
	case "connection", "keep-alive", "proxy-connection", "transfer-encoding", "upgrade":
		return true
	}
	return f.Name == "te" && f.Value != "trailers" && f.Value != ""
}
