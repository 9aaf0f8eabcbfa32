package server

import (
	"net"
	"strconv"
)

// clientPort is a port for the etcd API or the public API. A stopping node drains these first.
type clientPort struct {
	ln      net.Listener
	listen  string        // configured address
	drain   chan struct{} // closed to start a graceful stop
	stopped chan struct{} // closed when the port is no longer served
}

func newClientPort(listen string, ln net.Listener) clientPort {
	return clientPort{ln, listen, make(chan struct{}), make(chan struct{})}
}

// address returns the port's address. It preserves a configured host name, because certificates
// contain that name and it may resolve differently for clients.
func (p clientPort) address() string {
	bound := p.ln.Addr().(*net.TCPAddr)
	if bound.IP.IsUnspecified() {
		return bound.String()
	}
	return net.JoinHostPort(addressHost(p.listen), strconv.Itoa(bound.Port))
}

func addressHost(address string) string {
	host, _, _ := net.SplitHostPort(address)
	return host
}

func (s *Server) clientPorts() (all []clientPort) {
	for _, p := range s.etcdPorts {
		all = append(all, p.clientPort)
	}
	if s.apiPort != nil {
		all = append(all, *s.apiPort)
	}
	return all
}
