package rawconn

import (
	"bytes"
	"errors"
	"io"
	"math/rand/v2"
	"net"
	"os"
	"sync"
	"syscall"
	"testing"
	"time"
)

// pair returns a wrapped connection, and the plain one at its other end.
func pair(t *testing.T) (net.Conn, *net.TCPConn) {
	t.Helper()
	ln, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer ln.Close()
	near, err := net.Dial("tcp", ln.Addr().String())
	if err != nil {
		t.Fatal(err)
	}
	far, err := ln.Accept()
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _, _ = near.Close(), far.Close() })
	return Wrap(near), far.(*net.TCPConn)
}

func TestWritesOfAnySizeArriveWholeAndInOrder(t *testing.T) {
	t.Parallel()
	near, far := pair(t)
	data := make([]byte, 16<<20) // more than the sockets hold
	_, _ = rand.NewChaCha8([32]byte{}).Read(data)
	var writer sync.WaitGroup
	defer writer.Wait()
	writer.Go(func() {
		defer near.Close()
		sizes := rand.New(rand.NewPCG(1, 2))
		for rest := data; len(rest) > 0; {
			size := min(sizes.IntN(20<<10), len(rest))
			if n, err := near.Write(rest[:size]); n != size || err != nil {
				t.Errorf("wrote %d of %d bytes: %v", n, size, err)
				return
			}
			rest = rest[size:]
		}
	})
	if got, err := io.ReadAll(struct{ io.Reader }{Wrap(far)}); err != nil || !bytes.Equal(got, data) {
		t.Errorf("received %d of %d bytes, or different ones: %v", len(got), len(data), err)
	}
}

func TestErrorsAreThoseOfAPlainConnection(t *testing.T) {
	t.Parallel()
	read := func(c net.Conn) (err error) {
		_, err = c.Read(make([]byte, 1))
		return err
	}
	fill := func(c net.Conn) (err error) {
		for block := make([]byte, 1000); err == nil; {
			_, err = c.Write(block)
		}
		return err
	}
	expire := func(near net.Conn, _ *net.TCPConn) { _ = near.SetDeadline(time.Now()) }
	closeNear := func(near net.Conn, _ *net.TCPConn) { _ = near.Close() }
	reset := func(_ net.Conn, far *net.TCPConn) { _, _ = far.SetLinger(0), far.Close() }
	for _, tc := range []struct {
		op        string
		block     func(net.Conn) error
		interrupt func(net.Conn, *net.TCPConn)
		want      error
	}{
		{"read", read, expire, os.ErrDeadlineExceeded},
		{"write", fill, expire, os.ErrDeadlineExceeded},
		{"read", read, closeNear, net.ErrClosed},
		{"write", fill, closeNear, net.ErrClosed},
		{"read", read, reset, syscall.ECONNRESET},
	} {
		near, far := pair(t)
		timer := time.AfterFunc(20*time.Millisecond, func() { tc.interrupt(near, far) })
		err := tc.block(near)
		timer.Stop()
		op, ok := errors.AsType[*net.OpError](err)
		timeout := errors.Is(tc.want, os.ErrDeadlineExceeded)
		if !ok || op.Op != tc.op || !errors.Is(err, tc.want) || op.Timeout() != timeout {
			t.Errorf("%s: got %v, want %v", tc.op, err, tc.want)
		}
	}
}
