//go:build !linux || race

package rawconn

import "net"

// Wrap returns c. The race detector needs package syscall's Read and Write, which order the
// goroutines at the two ends of a connection.
func Wrap(c net.Conn) net.Conn { return c }
