package format

import (
	"bufio"
	"bytes"
	"context"
	"crypto/sha256"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"sync"

	"github.com/klauspost/compress/zstd"

	"github.com/flotilla-kv/flotilla/proto/kv"
)

// Size limits. They bound the memory that any object, however malformed, can make a reader use.
const (
	// MaxPartBytes is the uncompressed size at which a part or log file ends.
	MaxPartBytes = 32 << 20
	// maxRowBytes bounds a key and its value, which reached the cluster in one frame.
	maxRowBytes = kv.MaxFrameBytes + 1<<20
	// maxRawBytes bounds an uncompressed object.
	maxRawBytes = 64 << 20
	// maxStoredBytes allows for the overhead of compression and encryption.
	maxStoredBytes = maxRawBytes + 1<<20
	maxNameBytes   = 256

	encodeWindow = 1 << 20
	decodeWindow = 8 << 20
	bufferBytes  = 64 << 10
)

const magic = "flotilla"

// markedFormat is the format of an object whose rows may have marks. The previous release then
// reports a newer format, instead of a corrupt row.
const markedFormat = 2

// The pools hold zstd streams that work synchronously, and so own no goroutines.
var (
	compressors   = sync.Pool{}
	decompressors = sync.Pool{}
)

// encoder builds one object in memory. Its errors are sticky, and are returned by finish.
type encoder struct {
	name    Name
	format  uint64
	marked  bool // it has a row with marks
	stored  bytes.Buffer
	cipher  io.WriteCloser // nil without encryption
	zstd    *zstd.Encoder
	pending []byte // not yet compressed
	flushed int
	err     error
}

func (b *Backup) newEncoder(name Name) (e *encoder, err error) {
	e = &encoder{name: name, format: Version}
	if b.marked != nil && b.marked.Load() {
		e.format = markedFormat
	}
	var dst io.Writer = &e.stored
	if b.key != nil {
		if e.cipher, err = b.key.Encrypt(dst, b.recipients); err != nil {
			return nil, err
		}
		dst = e.cipher
	}
	if e.zstd, _ = compressors.Get().(*zstd.Encoder); e.zstd == nil {
		e.zstd, err = zstd.NewWriter(nil, zstd.WithEncoderLevel(zstd.SpeedFastest),
			zstd.WithEncoderConcurrency(1), zstd.WithWindowSize(encodeWindow))
		if err != nil {
			return nil, err
		}
	}
	e.zstd.Reset(dst)
	e.raw([]byte(magic))
	e.numbers(e.format, uint64(b.cluster), b.id)
	e.string([]byte(name.withoutHash()))
	return e, nil
}

func (e *encoder) numbers(list ...uint64) {
	for _, n := range list {
		e.pending = binary.AppendUvarint(e.pending, n)
	}
}

func (e *encoder) string(s []byte) {
	e.numbers(uint64(len(s)))
	e.raw(s)
}

func (e *encoder) raw(data []byte) {
	if len(e.pending)+len(data) <= bufferBytes {
		e.pending = append(e.pending, data...)
		return
	}
	e.flush()
	e.write(data)
}

func (e *encoder) flush() {
	e.write(e.pending)
	e.pending = e.pending[:0]
}

func (e *encoder) write(data []byte) {
	// Most large objects are parts of a base backup. Doubling would allocate four times their size.
	const large, usual = 2 << 20, MaxPartBytes/2 + 1<<20
	if e.name.Kind == KindPart && e.stored.Len() > large && e.stored.Cap() < usual {
		e.stored.Grow(usual - e.stored.Len())
	}
	if e.flushed += len(data); e.err == nil {
		_, e.err = e.zstd.Write(data)
	}
}

// finish returns the object and the bytes to store.
func (e *encoder) finish() (Blob, error) {
	e.flush()
	err := errors.Join(e.err, e.zstd.Close())
	e.zstd.Reset(nil)
	compressors.Put(e.zstd)
	if e.zstd = nil; e.cipher != nil {
		err = errors.Join(err, e.cipher.Close())
	}
	if err == nil && e.flushed > maxRawBytes {
		err = fmt.Errorf("it would have %d bytes, and the limit is %d", e.flushed, maxRawBytes)
	}
	if err != nil {
		return Blob{}, fmt.Errorf("encode %s: %w", e.name.withoutHash(), err)
	}
	data := e.stored.Bytes()
	e.name.Hash = sha256.Sum256(data)
	return Blob{Object{e.name, int64(len(data))}, data}, nil
}

// store finishes an object and uploads it.
func (b *Backup) store(ctx context.Context, e *encoder) (Object, error) {
	blob, err := e.finish()
	if err != nil {
		return Object{}, err
	}
	return blob.Object, b.put(ctx, blob.String(), blob.data)
}

// Blob is a downloaded object whose bytes match the hash in its name.
type Blob struct {
	Object
	data []byte
}

// Fetch downloads an object and checks its hash. It reads no more than o.Size, if that is known.
func (b *Backup) Fetch(ctx context.Context, o Object) (Blob, error) {
	limit := int64(maxStoredBytes)
	if o.Size > 0 {
		limit = min(limit, o.Size)
	}
	data, err := b.get(ctx, o.String(), limit)
	if err != nil {
		return Blob{}, err
	}
	if sha256.Sum256(data) != o.Hash {
		return Blob{}, damaged(o, "its contents do not match the hash in its name")
	}
	return Blob{Object{o.Name, int64(len(data))}, data}, nil
}

// decoder reads the contents of an object. After an error, which is sticky, it returns zeros.
type decoder struct {
	name    Name
	cluster ClusterID
	id      uint64
	stream  *decompressor
	err     error
}

type decompressor struct {
	zstd *zstd.Decoder
	*bufio.Reader
}

// open returns a decoder that is positioned after the object's header.
func (b *Backup) open(blob Blob) (*decoder, error) {
	d, err := b.unpack(blob)
	if err == nil && (d.cluster != b.cluster || d.id != b.id) {
		d.close()
		return nil, damaged(blob, "it belongs to backup %016x of cluster %v, but %s describes backup %s of cluster %v, so one of them was copied from elsewhere", d.id, d.cluster, ConfigName, b.ID(), b.cluster)
	}
	return d, err
}

// unpack is like open, but accepts an object of any backup.
func (b *Backup) unpack(blob Blob) (d *decoder, err error) {
	var src io.Reader = bytes.NewReader(blob.data)
	if b.key != nil {
		if src, err = b.key.Decrypt(src); err != nil {
			return nil, damaged(blob, "this key cannot decrypt it, so either it or %s may be from another backup", ConfigName)
		}
	}
	stream, _ := decompressors.Get().(*decompressor)
	if stream == nil {
		stream = &decompressor{Reader: bufio.NewReaderSize(nil, bufferBytes)}
		stream.zstd, err = zstd.NewReader(nil, zstd.WithDecoderConcurrency(1),
			zstd.WithDecoderMaxWindow(decodeWindow), zstd.WithDecoderMaxMemory(decodeWindow))
		if err != nil {
			return nil, err
		}
	}
	if err := stream.zstd.Reset(src); err != nil {
		return nil, err
	}
	stream.Reset(io.LimitReader(stream.zstd, maxRawBytes))
	d = &decoder{name: blob.Name, stream: stream}
	var start [len(magic)]byte
	if d.read(start[:]); d.err != nil || string(start[:]) != magic {
		d.err = damaged(blob, "it has no valid header, so either it or %s may be from another backup", ConfigName)
	}
	if version := d.number(); version != Version && version != markedFormat {
		d.fail("it has format %d, which this release cannot read", version)
	}
	d.cluster, d.id = ClusterID(d.number()), d.number()
	if name := d.string(maxNameBytes); string(name) != blob.withoutHash() {
		d.fail("it was written as %q, and then renamed", name)
	}
	if d.err != nil {
		d.close()
		return nil, d.err
	}
	return d, nil
}

func (d *decoder) fail(format string, args ...any) {
	if d.err == nil {
		d.err = damaged(d.name, format, args...)
	}
}

func (d *decoder) number() uint64 {
	if d.err != nil {
		return 0
	}
	n, err := binary.ReadUvarint(d.stream.Reader)
	if err != nil {
		d.fail("it cannot be decoded: %v", err)
		return 0
	}
	return n
}

func (d *decoder) read(dst []byte) {
	if d.err != nil {
		return
	}
	if _, err := io.ReadFull(d.stream.Reader, dst); err != nil {
		d.fail("it cannot be decoded: %v", err)
	}
}

func (d *decoder) string(limit uint64) []byte {
	n := d.number()
	if n > limit {
		d.fail("it has a field of %d bytes", n)
		return nil
	}
	s := make([]byte, n)
	d.read(s)
	return s
}

// end checks that nothing follows. Reading to the end also makes zstd and age check their trailers.
func (d *decoder) end() {
	if d.err != nil {
		return
	}
	if _, err := d.stream.ReadByte(); err == nil {
		d.fail("it has data after its end")
	} else if err != io.EOF {
		d.fail("it cannot be decoded: %v", err)
	}
}

var errClosed = errors.New("the backup object is closed")

func (d *decoder) close() {
	if d.stream == nil {
		return
	}
	_ = d.stream.zstd.Reset(nil) // releases the object's bytes
	d.stream.Reset(nil)
	decompressors.Put(d.stream)
	if d.stream = nil; d.err == nil {
		d.err = errClosed
	}
}
