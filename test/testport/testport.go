// Package testport allocates loopback ports for tests.
package testport

import (
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"sync"
	"testing"
)

// Ports are allocated below the ephemeral range (32768 and up on Linux), so a restarted node finds
// its port free.
//
// The tests of different packages run in parallel processes. Each process therefore reserves whole
// blocks of ports, by listening on one guard port per block until it exits. Lock files would
// belong to the first user who ran the tests, and exclude all others.
const (
	first, last = 11000, 32000
	block       = 100
	blocks      = (last - first) / block
	firstGuard  = first - blocks
)

// ports holds the ports that this process has reserved.
//
//lint:allow package-var all tests of a process draw from one sequence
var ports struct {
	sync.Mutex
	next, end int
	guards    []io.Closer // held until the process exits
}

// Draw returns n free loopback addresses that no other test will receive.
func Draw(t testing.TB, n int) []string {
	t.Helper()
	ports.Lock()
	defer ports.Unlock()
	out := make([]string, 0, n)
	for len(out) < n {
		if ports.next == ports.end {
			ports.next = take(t)
			ports.end = ports.next + block
		}
		l, err := net.Listen("tcp", fmt.Sprint("127.0.0.1:", ports.next))
		ports.next++
		if err != nil {
			continue
		}
		_ = l.Close()
		out = append(out, l.Addr().String())
	}
	return out
}

// Block reserves 100 consecutive ports and returns the first. Other applications may be using some
// of them.
func Block(t testing.TB) int {
	t.Helper()
	ports.Lock()
	defer ports.Unlock()
	return take(t)
}

func take(t testing.TB) int {
	t.Helper()
	for _, i := range rand.Perm(blocks) { //lint:allow random each process begins elsewhere
		guard, err := net.Listen("tcp", fmt.Sprint("127.0.0.1:", firstGuard+i))
		if err != nil {
			continue
		}
		ports.guards = append(ports.guards, guard)
		return first + i*block
	}
	t.Fatalf("all ports from %d to %d are reserved by other tests", first, last)
	return 0
}
