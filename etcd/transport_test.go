package etcd

import (
	"bytes"
	"compress/gzip"
	"context"
	"errors"
	"io"
	"net"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/keepalive"
	"google.golang.org/grpc/status"

	"github.com/flotilla-kv/flotilla/server/muxport"
)

// chunkedGzip writes a gzip member for each chunk, and compresses a run of equal chunks only once.
// Under the race detector, compressing the largest message would take seconds of CPU time.
type chunkedGzip struct{}

func (chunkedGzip) Type() string { return "gzip" }

func (chunkedGzip) Do(w io.Writer, message []byte) error {
	var previous []byte
	var member bytes.Buffer
	for chunk := range slices.Chunk(message, 64<<10) {
		if !bytes.Equal(chunk, previous) {
			previous = chunk
			member.Reset()
			z := gzip.NewWriter(&member)
			_, err := z.Write(chunk)
			if err := errors.Join(err, z.Close()); err != nil {
				return err
			}
		}
		if _, err := w.Write(member.Bytes()); err != nil {
			return err
		}
	}
	return nil
}

func TestCompressedRequestsAreBoundedAfterDecompression(t *testing.T) {
	t.Parallel()
	p := newTestPort(t)
	conn, err := grpc.NewClient("passthrough:///"+p.address,
		//lint:ignore SA1019 the replacement would also enable gzip in the server under test
		grpc.WithCompressor(chunkedGzip{}),
		grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	for size, want := range map[int]codes.Code{
		1000: codes.OK, MaxRequestBytes: codes.InvalidArgument, maxMessageBytes: codes.ResourceExhausted,
	} {
		_, err := pb.NewKVClient(conn).Put(p.ctx, &pb.PutRequest{Key: []byte("k"), Value: make([]byte, size)})
		if status.Code(err) != want {
			t.Errorf("%d bytes: got %v, want %v", size, err, want)
		}
	}
}

func TestAPausedClientKeepsItsConnection(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		ofNode := grpc.KeepaliveParams(keepalive.ServerParameters{Time: time.Second, Timeout: time.Second})
		g := grpc.NewServer(append([]grpc.ServerOption{ofNode}, New(Config{}).Options()...)...)
		defer g.Stop()
		ln := muxport.NewListener(&net.UnixAddr{})
		go func() { _ = g.Serve(ln) }()
		near, far := net.Pipe()
		ln.Deliver(far)
		ctx, closed := context.WithTimeout(t.Context(), time.Hour)
		go func() {
			defer closed()
			_, _ = io.Copy(io.Discard, near)
		}()
		const emptySettings = "\x00\x00\x00\x04\x00\x00\x00\x00\x00"
		if _, err := io.WriteString(near, "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"+emptySettings); err != nil {
			t.Fatal(err)
		}
		<-ctx.Done()
		expectError(t, "an hour without answering pings", ctx.Err(), context.DeadlineExceeded)
	})
}
