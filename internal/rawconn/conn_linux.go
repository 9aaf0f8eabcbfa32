//go:build !race

package rawconn

import (
	"errors"
	"io"
	"net"
	"os"
	"sync"
	"syscall"
	"unsafe"
)

// maxRawWrite bounds the time for which a write keeps other goroutines off its thread.
const maxRawWrite = 16 << 10

// Wrap returns a connection that behaves like c. It returns c itself unless that is a *net.TCPConn.
func Wrap(c net.Conn) net.Conn {
	tcp, ok := c.(*net.TCPConn)
	if !ok {
		return c
	}
	raw, err := tcp.SyscallConn()
	if err != nil {
		return c
	}
	w := &conn{TCPConn: tcp}
	w.in = transfer{op: "read", trap: syscall.SYS_READ, poll: raw.Read, attempt: w.in.try}
	w.out = transfer{op: "write", trap: syscall.SYS_WRITE, poll: raw.Write, attempt: w.out.try}
	return w
}

type conn struct {
	*net.TCPConn
	in, out transfer
}

// transfer is one direction of a connection.
type transfer struct {
	op      string
	trap    uintptr
	poll    func(attempt func(fd uintptr) (done bool)) error
	attempt func(fd uintptr) (done bool) // try, bound once to save an allocation per call

	mu    sync.Mutex // held for a whole Read or Write; guards the rest
	buf   []byte
	n     int
	errno syscall.Errno
}

// try makes the system call. It returns false if the socket is not ready.
func (t *transfer) try(fd uintptr) bool {
	for {
		n, _, errno := syscall.RawSyscall(
			t.trap, fd, uintptr(unsafe.Pointer(&t.buf[0])), uintptr(len(t.buf)))
		if errno != syscall.EINTR {
			t.n, t.errno = int(n), errno
			return errno != syscall.EAGAIN
		}
	}
}

// move transfers a part of b, which must not be empty. Its errors are those of a *net.TCPConn.
func (c *conn) move(t *transfer, b []byte) (int, error) {
	t.buf = b
	err := t.poll(t.attempt)
	t.buf = nil
	switch {
	case err != nil:
		if op, ok := errors.AsType[*net.OpError](err); ok {
			err = op.Err
		}
	case t.errno != 0:
		err = os.NewSyscallError(t.op, t.errno)
	case t.n == 0:
		return 0, io.EOF
	default:
		return t.n, nil
	}
	return 0, &net.OpError{
		Op: t.op, Net: "tcp", Source: c.LocalAddr(), Addr: c.RemoteAddr(), Err: err,
	}
}

func (c *conn) Read(b []byte) (int, error) {
	if len(b) == 0 {
		return c.TCPConn.Read(b)
	}
	c.in.mu.Lock()
	defer c.in.mu.Unlock()
	return c.move(&c.in, b)
}

func (c *conn) Write(b []byte) (written int, err error) {
	c.out.mu.Lock()
	defer c.out.mu.Unlock()
	if len(b) == 0 || len(b) > maxRawWrite {
		return c.TCPConn.Write(b)
	}
	for n := 0; written < len(b) && err == nil; written += n {
		n, err = c.move(&c.out, b[written:])
	}
	return written, err
}
