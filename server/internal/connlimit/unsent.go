package connlimit

import (
	"net"

	"golang.org/x/sys/unix"
)

// maxUnsentBytes limits what the kernel buffers for a client that does not read. By default that is
// megabytes, which count against a version 2 cgroup. Bytes in flight are not limited, so a long
// link is as fast as without it.
const maxUnsentBytes = 128 << 10

// limitUnsent applies maxUnsentBytes, if the system supports that.
func limitUnsent(c net.Conn) {
	control(c, func(fd uintptr) {
		_ = unix.SetsockoptInt(int(fd), unix.IPPROTO_TCP, unix.TCP_NOTSENT_LOWAT, maxUnsentBytes)
	})
}
