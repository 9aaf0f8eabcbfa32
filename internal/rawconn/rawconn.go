// Package rawconn reads and writes TCP sockets without notifying the Go scheduler.
//
// An ordinary system call in an idle process wakes the runtime's monitor thread, in case the call
// blocks (entersyscallWakeSysmon in runtime/proc.go). That thread then polls every 20 µs until the
// process is idle again. A client that makes one call at a time causes this on both ends for each
// message. Go's sockets are non-blocking, so their system calls need no monitor. Waiting for a
// socket is still left to the runtime's poller, which also implements deadlines and Close.
//
// The monitor also preempts goroutines. While it sleeps, preemption waits for the process's next
// timer, ordinary system call or garbage collection.
package rawconn

import (
	"context"
	"net"

	"google.golang.org/grpc/credentials"
)

// Credentials returns credentials that pass a client's connections through Wrap. A dialer must not
// do that for gRPC, which sets TCP_USER_TIMEOUT only on a *net.TCPConn, before the handshake.
func Credentials(c credentials.TransportCredentials) credentials.TransportCredentials {
	return wrappingCredentials{c}
}

type wrappingCredentials struct {
	credentials.TransportCredentials
}

func (c wrappingCredentials) ClientHandshake(
	ctx context.Context, authority string, conn net.Conn,
) (net.Conn, credentials.AuthInfo, error) {
	return c.TransportCredentials.ClientHandshake(ctx, authority, Wrap(conn))
}

func (c wrappingCredentials) Clone() credentials.TransportCredentials {
	return Credentials(c.TransportCredentials.Clone())
}
