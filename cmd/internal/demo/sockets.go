package demo

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"os"
	"os/exec"
	"runtime"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/flotilla-kv/flotilla/internal/ids"
)

// All connections come from 127.0.0.1, and many never say which node opened them. The operating
// system knows, and lets any user list the sockets of their own processes: through /proc on Linux,
// and through lsof, which is part of macOS, elsewhere.

const (
	// listingsPerMiss is how many listings must lack a connection before it counts as a client's. A
	// listing is not atomic, and may skip a socket while others are being opened.
	listingsPerMiss = 2
	lsofTimeout     = 5 * time.Second
)

// portPair identifies a loopback connection, as seen by one of its ends.
type portPair struct{ local, remote uint16 }

// socketLister returns the IPv4 TCP connections of the given processes, with their process IDs.
type socketLister func(pids []int) (map[portPair]int, error)

// socketOwners attributes connections to nodes. It is safe for concurrent use.
type socketOwners struct {
	list socketLister

	mu       sync.Mutex
	nodes    map[int]ids.NodeID // by process ID
	listing  map[portPair]int
	listedAt time.Time // when listing was begun
}

// newSocketOwners returns an error if this system cannot list sockets.
func newSocketOwners() (*socketOwners, error) {
	s := &socketOwners{list: listByLsof, nodes: map[int]ids.NodeID{}}
	if runtime.GOOS == "linux" {
		s.list = listByProc
	}
	if _, err := s.list([]int{os.Getpid()}); err != nil {
		return nil, fmt.Errorf("the demo must list its nodes' connections to simulate cables: %w", err)
	}
	return s, nil
}

// start starts a node's process. Lookups wait meanwhile, so none can miss its first connection.
func (s *socketOwners) start(id ids.NodeID, cmd *exec.Cmd) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if err := cmd.Start(); err != nil {
		return err
	}
	s.nodes[cmd.Process.Pid] = id
	return nil
}

// forget removes a process that has exited.
func (s *socketOwners) forget(pid int) {
	s.mu.Lock()
	defer s.mu.Unlock()
	delete(s.nodes, pid)
}

// source returns the node that opened an accepted connection, or outside.
//
// A connection that a node has already closed also counts as outside. If it was opened during a
// fault, it carries no request, because gRPC sends none before the server has responded.
func (s *socketOwners) source(c net.Conn) (ids.NodeID, error) {
	pair := portPair{
		local:  c.RemoteAddr().(*net.TCPAddr).AddrPort().Port(),
		remote: c.LocalAddr().(*net.TCPAddr).AddrPort().Port(),
	}
	for range listingsPerMiss {
		if id, err := s.lookUp(pair, time.Now()); id != outside || err != nil {
			return id, err
		}
	}
	return outside, nil
}

// lookUp searches a listing that was begun after the given time. Concurrent callers share one.
func (s *socketOwners) lookUp(pair portPair, after time.Time) (ids.NodeID, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if len(s.nodes) == 0 {
		return outside, nil
	}
	if !s.listedAt.After(after) {
		var pids []int
		for pid := range s.nodes {
			pids = append(pids, pid)
		}
		began := time.Now()
		listing, err := s.list(pids)
		if err != nil {
			return outside, err
		}
		s.listing, s.listedAt = listing, began
	}
	return s.nodes[s.listing[pair]], nil
}

// listByProc joins the processes' file descriptors with the TCP table; see proc_net(5).
func listByProc(pids []int) (map[portPair]int, error) {
	const localField, remoteField, inodeField = 1, 2, 9
	owners := map[string]int{} // by inode
	for _, pid := range pids {
		dir := fmt.Sprintf("/proc/%d/fd/", pid)
		files, err := os.ReadDir(dir)
		// A process that is exiting has no sockets, and its directory belongs to root.
		if err != nil && !errors.Is(err, os.ErrNotExist) && !errors.Is(err, os.ErrPermission) {
			return nil, err
		}
		for _, f := range files {
			target, _ := os.Readlink(dir + f.Name()) // fails if it has just been closed
			if inode, ok := strings.CutPrefix(target, "socket:["); ok {
				owners[strings.TrimSuffix(inode, "]")] = pid
			}
		}
	}
	table, err := os.ReadFile("/proc/net/tcp")
	if err != nil {
		return nil, err
	}
	port := func(address string) uint16 {
		_, digits, _ := strings.Cut(address, ":")
		n, _ := strconv.ParseUint(digits, 16, 16)
		return uint16(n)
	}
	found := map[portPair]int{}
	for line := range strings.Lines(string(table)) {
		if f := strings.Fields(line); len(f) > inodeField && owners[f[inodeField]] != 0 {
			found[portPair{port(f[localField]), port(f[remoteField])}] = owners[f[inodeField]]
		}
	}
	return found, nil
}

// listByLsof parses lsof's field output: a line "pPID", and then "nLOCAL->REMOTE" per connection.
func listByLsof(pids []int) (map[portPair]int, error) {
	var list []string
	for _, pid := range pids {
		list = append(list, strconv.Itoa(pid))
	}
	program, err := exec.LookPath("lsof")
	if err != nil {
		program = "/usr/sbin/lsof" // where macOS has it
	}
	ctx, cancel := context.WithTimeout(context.Background(), lsofTimeout)
	defer cancel()
	out, err := exec.CommandContext(ctx, program,
		"-n", "-P", "-w", "-a", "-p", strings.Join(list, ","), "-i4TCP", "-Fpn").Output()
	// Exit code 1 means that some process has no connection.
	exit, ok := errors.AsType[*exec.ExitError](err)
	if err != nil && (!ok || exit.ExitCode() != 1) {
		return nil, fmt.Errorf("run lsof: %w", err)
	}
	found, pid := map[portPair]int{}, 0
	for line := range strings.FieldsSeq(string(out)) {
		if line[0] == 'p' {
			pid, _ = strconv.Atoi(line[1:])
		}
		if from, to, ok := strings.Cut(line[1:], "->"); ok && line[0] == 'n' {
			local, _ := netip.ParseAddrPort(from)
			remote, _ := netip.ParseAddrPort(to)
			found[portPair{local.Port(), remote.Port()}] = pid
		}
	}
	return found, nil
}
