package server

import (
	"errors"
	"net"
	"syscall"
	"testing"
)

func TestAPortThatTheSystemPicksIsFreeForUDPToo(t *testing.T) {
	t.Parallel()
	draws := 0
	taken := func(at net.Addr) (*net.UDPConn, error) {
		if draws++; draws < 3 {
			other, err := listenSupport(at)
			if err == nil {
				defer func() { _ = other.Close() }()
			}
		}
		return listenSupport(at)
	}
	ln, conn, err := listenBoth("127.0.0.1:0", taken)
	if err != nil || draws < 3 || ln.Addr().String() != conn.LocalAddr().String() {
		t.Fatalf("after %d draws: %v", draws, err)
	}
	defer func() { _ = conn.Close() }()
	_ = ln.Close()
	if _, _, err := listenBoth(ln.Addr().String(), listenSupport); !errors.Is(err, syscall.EADDRINUSE) {
		t.Errorf("a port that was asked for by its number, and is taken: %v", err)
	}
}
