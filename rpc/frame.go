package rpc

import (
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/ids"
)

// frameVersion is the first byte of every frame, including the Hello. Receivers reject other
// versions.
const frameVersion = 1

// The range of client protocol versions that this build supports, as sent in a Hello. Between nodes
// the same fields carry cluster versions; see Transport.hello.
const (
	ProtocolMin = 1
	ProtocolMax = 1
)

// kind is a frame's payload type.
type kind byte

const (
	kindHello     kind = 1  // metapb.Hello, the first frame in each direction; see announceVersion
	kindMessages  kind = 2  // raft messages
	kindKeepAlive kind = 3  // keep-alive, optionally with the store position
	kindHeader    kind = 4  // metapb.SnapshotHeader
	kindChunk     kind = 5  // snapshot chunk
	kindEnd       kind = 6  // end of a snapshot
	kindStatus    kind = 7  // snapshotStatus byte, followed by a reason
	kindRequest   kind = 8  // support request
	kindGrant     kind = 9  // support grant
	kindFullness  kind = 10 // sender's disk fullness
	kindProbe     kind = 11 // detour probe; see detour.go
	kindFragment  kind = 12 // fragment of a kindMessages frame on a detour
	kindForward   kind = 13 // datagram to relay on a detour
)

// Layout: version(1) kind(1) stamp(8) from(8) payload crc32c(4), little endian. Fixed widths allow
// the stamp to be filled in last.
const (
	offsetStamp   = 2
	offsetFrom    = 10
	headerBytes   = 18
	checksumBytes = 4
)

// errCorrupt is wrapped by every error about a malformed frame.
var errCorrupt = errors.New("corrupt frame")

func castagnoli() *crc32.Table { return crc32.MakeTable(crc32.Castagnoli) }

// beginFrame appends a frame header to an empty buffer.
func beginFrame(buf []byte, k kind, from ids.NodeID) []byte {
	buf = append(buf, frameVersion, byte(k))
	buf = binary.LittleEndian.AppendUint64(buf, 0) // stamp, see endFrame
	return binary.LittleEndian.AppendUint64(buf, uint64(from))
}

// endFrame sets the stamp and appends the checksum. The caller reads the stamp after adding the
// last message, so that the receiver's clock advances past everything the sender had served by
// then.
func endFrame(buf []byte, stamp hlc.Timestamp) []byte {
	binary.LittleEndian.PutUint64(buf[offsetStamp:], uint64(stamp))
	return binary.LittleEndian.AppendUint32(buf, crc32.Checksum(buf, castagnoli()))
}

// envelope is a parsed frame. payload aliases the frame's bytes.
type envelope struct {
	kind    kind
	from    ids.NodeID
	stamp   hlc.Timestamp
	payload []byte
}

func openFrame(data []byte) (envelope, error) {
	if len(data) < headerBytes+checksumBytes {
		return envelope{}, fmt.Errorf("%w: only %d bytes", errCorrupt, len(data))
	}
	body := data[:len(data)-checksumBytes]
	want := binary.LittleEndian.Uint32(data[len(body):])
	if got := crc32.Checksum(body, castagnoli()); got != want {
		return envelope{}, fmt.Errorf("%w: checksum is %08x, want %08x (%d bytes)",
			errCorrupt, got, want, len(data))
	}
	if body[0] != frameVersion {
		return envelope{}, fmt.Errorf("%w: version %d, but this node supports %d",
			errCorrupt, body[0], frameVersion)
	}
	return envelope{
		kind:    kind(body[1]),
		stamp:   hlc.Timestamp(binary.LittleEndian.Uint64(body[offsetStamp:])),
		from:    ids.NodeID(binary.LittleEndian.Uint64(body[offsetFrom:])),
		payload: body[headerBytes:],
	}, nil
}
