package server

import (
	"errors"
	"net"
	"strings"
	"syscall"
	"testing"

	"github.com/flotilla-kv/flotilla/rpc"
)

func TestAPortThatTheSystemPicksIsFreeForUDPToo(t *testing.T) {
	t.Parallel()
	draws := 0
	m := Machine{}.withDefaults()
	taken := func(at net.Addr) (rpc.DatagramConn, error) {
		if draws++; draws < 3 {
			other, err := m.listenSupport(at)
			if err == nil {
				defer func() { _ = other.Close() }()
			}
		}
		return m.listenSupport(at)
	}
	ln, conn, err := m.listenBoth("127.0.0.1:0", taken)
	if err != nil || draws < 3 || ln.Addr().String() != conn.LocalAddr().String() {
		t.Fatalf("after %d attempts: %v", draws, err)
	}
	defer func() { _ = conn.Close() }()
	_ = ln.Close()
	if _, _, err := m.listenBoth(ln.Addr().String(), m.listenSupport); !errors.Is(err, syscall.EADDRINUSE) {
		t.Errorf("an explicit port that is in use: %v", err)
	}
}

func TestValidateReportsEveryError(t *testing.T) {
	t.Parallel()
	good := Config{Data: "d"}.WithDefaults()
	if err := good.Validate(); err != nil {
		t.Fatal(err)
	}
	bad := Config{
		Listen: "0.0.0.0:1", HTTP: "nowhere", Join: []string{":7"}, Locality: []string{"eu"},
		RangeSize: 1, MaxValueBytes: 1 << 30, CacheBytes: 1, ReplicationFactor: 2,
	}.WithDefaults()
	err := bad.Validate()
	for _, flag := range []string{
		"--data", "--listen", "--http", "--join", "--locality", "--range-size",
		"--max-value-size", "--cache-size", "--replication",
	} {
		if err == nil || !strings.Contains(err.Error(), flag) {
			t.Errorf("%s is not named in: %v", flag, err)
		}
	}
}
