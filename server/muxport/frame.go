package muxport

import (
	"bytes"
	"encoding/binary"
	"io"
	"slices"

	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"
)

// Sizes from RFC 9113.
const (
	frameHeaderBytes   = 9
	defaultFrameBytes  = 16 << 10 // neither server raises it
	defaultHeaderTable = 4 << 10
	defaultWindow      = 1<<16 - 1
	maxWindow          = 1<<31 - 1
	maxStreamID        = 1<<31 - 1
)

// frame is an encoded HTTP/2 frame, or only its header. Unlike http2.Framer, it can be inspected
// where it was received, and forwarded unchanged.
type frame []byte

func newFrame(kind http2.FrameType, flags http2.Flags, stream uint32, payload []byte) frame {
	header := binary.BigEndian.AppendUint32(nil, uint32(len(payload))<<8|uint32(kind))
	return append(binary.BigEndian.AppendUint32(append(header, byte(flags)), stream), payload...)
}

// numberFrame returns a WINDOW_UPDATE or RST_STREAM frame.
func numberFrame(kind http2.FrameType, stream, n uint32) frame {
	return newFrame(kind, 0, stream, binary.BigEndian.AppendUint32(nil, n))
}

// readFrame reads the next frame into buf.
func readFrame(r io.Reader, buf frame) (frame, error) {
	f := slices.Grow(buf[:0], frameHeaderBytes)[:frameHeaderBytes]
	if _, err := io.ReadFull(r, f); err != nil {
		return nil, err
	}
	if f.length() > defaultFrameBytes {
		return nil, http2.ConnectionError(http2.ErrCodeFrameSize)
	}
	f = slices.Grow(f, f.length())[:frameHeaderBytes+f.length()]
	_, err := io.ReadFull(r, f.payload())
	return f, err
}

func (f frame) length() int               { return int(binary.BigEndian.Uint32(f) >> 8) }
func (f frame) kind() http2.FrameType     { return http2.FrameType(f[3]) }
func (f frame) has(flag http2.Flags) bool { return http2.Flags(f[4]).Has(flag) }
func (f frame) stream() uint32            { return binary.BigEndian.Uint32(f[5:]) & maxStreamID }
func (f frame) payload() []byte           { return f[frameHeaderBytes:] }

// number returns the increment of a WINDOW_UPDATE or the last stream of a GOAWAY, or 0 if f is
// too short.
func (f frame) number() uint32 {
	if len(f.payload()) < 4 {
		return 0
	}
	return binary.BigEndian.Uint32(f.payload()) & maxStreamID
}

// setting returns the last value that a SETTINGS frame gives to id, or else old.
func (f frame) setting(id http2.SettingID, old uint32) uint32 {
	for s := range slices.Chunk(f.payload(), 6) {
		if len(s) == 6 && binary.BigEndian.Uint16(s) == uint16(id) {
			old = binary.BigEndian.Uint32(s[2:])
		}
	}
	return old
}

func (f frame) hasHeaders() bool {
	return f.kind() == http2.FrameHeaders || f.kind() == http2.FrameContinuation
}

// headerBlock decodes the header blocks of one direction of a connection.
type headerBlock struct {
	decoder *hpack.Decoder
	open    bool // CONTINUATION frames are still to come

	// These describe the latest block.
	stream    uint32
	endStream bool
	fields    []hpack.HeaderField
	size      int // as received plus as decoded
}

func newHeaderBlock() *headerBlock {
	h := new(headerBlock)
	h.decoder = hpack.NewDecoder(defaultHeaderTable, func(field hpack.HeaderField) {
		if h.size += int(field.Size()); h.size <= maxHeaderBytes {
			h.fields = append(h.fields, field)
		}
	})
	h.decoder.SetMaxStringLength(maxHeaderBytes)
	return h
}

// add takes a frame that has headers, or any frame while the block is open.
func (h *headerBlock) add(f frame) error {
	fragment, ok := f.payload(), f.kind() == http2.FrameContinuation && f.stream() == h.stream
	if !h.open {
		fragment, ok = firstFragment(f)
		h.stream, h.endStream, h.size = f.stream(), f.has(http2.FlagHeadersEndStream), 0
		clear(h.fields)
		h.fields = h.fields[:0]
	}
	if !ok {
		return errProtocol
	}
	_, err := h.decoder.Write(fragment)
	if h.open = !f.has(http2.FlagHeadersEndHeaders); err == nil && !h.open {
		err = h.decoder.Close()
	}
	if h.size += len(f); h.size > maxHeaderBytes {
		return http2.ConnectionError(http2.ErrCodeEnhanceYourCalm)
	} else if err != nil {
		return http2.ConnectionError(http2.ErrCodeCompression)
	}
	return nil
}

// firstFragment returns the payload of a HEADERS frame, without its padding and priority.
func firstFragment(f frame) (_ []byte, ok bool) {
	from, to := frameHeaderBytes, len(f)
	if f.has(http2.FlagHeadersPadded) {
		if from++; from <= to {
			to -= int(f.payload()[0])
		}
	}
	if f.has(http2.FlagHeadersPriority) {
		from += 5
	}
	if f.kind() != http2.FrameHeaders || from > to {
		return nil, false
	}
	return f[from:to], true
}

func (h *headerBlock) isGRPC() bool { return slices.ContainsFunc(h.fields, marksGRPC) }

func marksGRPC(f hpack.HeaderField) bool { return f.Name == "content-type" && isGRPC(f.Value) }

// encode returns frames for the latest block that neither use nor change the receiver's dynamic
// table, so they can go between the blocks of another encoder. If the receiver has lowered the
// table's size, the next block must confirm that, whoever encodes it (RFC 7541, section 4.2).
func (h *headerBlock) encode(tableSize uint32) (frames []byte) {
	var block bytes.Buffer
	encoder := hpack.NewEncoder(&block)
	encoder.SetMaxDynamicTableSizeLimit(tableSize)
	for _, field := range h.fields {
		field.Sensitive = true // never indexed
		_ = encoder.WriteField(field)
	}
	kind, flags := http2.FrameHeaders, http2.Flags(0)
	if h.endStream {
		flags = http2.FlagHeadersEndStream
	}
	for block.Len() > defaultFrameBytes {
		frames = append(frames, newFrame(kind, flags, h.stream, block.Next(defaultFrameBytes))...)
		kind, flags = http2.FrameContinuation, 0
	}
	last := newFrame(kind, flags|http2.FlagHeadersEndHeaders, h.stream, block.Bytes())
	return append(frames, last...)
}

// frameCursor follows a sequence of frames that is cut at arbitrary points.
type frameCursor struct {
	header  [frameHeaderBytes]byte
	have    int  // bytes of an incomplete header
	payload int  // bytes of the current frame that are still to come
	inBlock bool // CONTINUATION frames are still to come
}

// advance consumes b up to the end of a frame. It returns the header if that was completed.
func (c *frameCursor) advance(b []byte) (n int, header frame) {
	if c.payload == 0 {
		n = copy(c.header[c.have:], b)
		if c.have += n; c.have < frameHeaderBytes {
			return n, nil
		}
		header = c.header[:]
		c.have, c.payload = 0, header.length()
		c.inBlock = header.hasHeaders() && !header.has(http2.FlagHeadersEndHeaders)
	}
	skipped := min(c.payload, len(b)-n)
	c.payload -= skipped
	return n + skipped, header
}

// atBoundary reports whether another sender's frame could come next.
func (c *frameCursor) atBoundary() bool { return c.have == 0 && c.payload == 0 && !c.inBlock }
