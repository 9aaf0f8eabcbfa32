package server

import (
	"context"
	"io/fs"
	"net"

	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/flotilla-kv/flotilla/internal/hlc/osclock"
	"github.com/flotilla-kv/flotilla/rpc"
)

// Machine is the network, the clock and the disk of a node. Each nil field selects the operating
// system's. Package test/bubble replaces them, to run whole nodes on a fake clock.
type Machine struct {
	// Listen opens a TCP port. The listener's address must be a *net.TCPAddr.
	Listen func(network, addr string) (net.Listener, error)
	// Duplicate returns another listener for the port of ln. Closing it leaves the port open.
	Duplicate func(ln net.Listener) (net.Listener, error)
	ListenUDP func(*net.UDPAddr) (rpc.DatagramConn, error)
	// Dial connects to another node.
	Dial  func(ctx context.Context, addr string) (net.Conn, error)
	Clock func() *osclock.Clock
	// Disk holds Config.Data. Snapshots for etcd clients need the operating system's.
	Disk vfs.FS
	// CPUFiles is the root of the file system for package cpustat.
	CPUFiles fs.FS
}

// withDefaults fills in the fields whose users have no default of their own.
func (m Machine) withDefaults() Machine {
	if m.Listen == nil {
		m.Listen = net.Listen
	}
	if m.Duplicate == nil {
		m.Duplicate = duplicateListener
	}
	if m.ListenUDP == nil {
		m.ListenUDP = func(a *net.UDPAddr) (rpc.DatagramConn, error) {
			return net.ListenUDP("udp", a)
		}
	}
	if m.Clock == nil {
		m.Clock = osclock.New
	}
	return m
}

func duplicateListener(ln net.Listener) (net.Listener, error) {
	file, err := ln.(*net.TCPListener).File()
	if err != nil {
		return nil, err
	}
	defer file.Close()
	return net.FileListener(file)
}
