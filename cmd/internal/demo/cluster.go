package demo

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"strings"
	"sync"
	"time"

	"google.golang.org/grpc"

	"github.com/flotilla-kv/flotilla/internal/ctxtime"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
)

const (
	nodeBinary = "flotilla-node"

	// nodeStartTimeout limits the time until a new process responds.
	nodeStartTimeout = 30 * time.Second
	startPoll        = 5 * time.Millisecond
	// startAttempts allows for another process taking a port between its choice and the start.
	startAttempts = 3
	// exitRefused is the exit code for an ordinary error, such as a taken port. A panic or a signal
	// gives another, so a retry never hides one. The port may be free again, so it is not probed.
	exitRefused = 1
	// maxLogBytes is how much of a node's output is kept, to explain an unexpected exit.
	maxLogBytes = 256 << 10
)

// The states of a node's process.
const (
	stateRunning = "running"
	statePaused  = "paused"
	stateKilled  = "killed"
	stateExited  = "exited" // on its own, or killed by something other than the demo
)

// findNodeBinary looks beside the running binary, and then on PATH.
func findNodeBinary() (string, error) {
	self, err := os.Executable()
	if err == nil {
		self, err = filepath.EvalSymlinks(self)
	}
	if err == nil {
		if path, err := exec.LookPath(filepath.Join(filepath.Dir(self), nodeBinary)); err == nil {
			return path, nil
		}
	}
	path, err := exec.LookPath(nodeBinary)
	if err != nil {
		return "", fmt.Errorf("cannot find %s in %s or on PATH: the demo needs it, and it is in the same package or archive as flotilla", nodeBinary, filepath.Dir(self))
	}
	return path, nil
}

// process is one run of a node.
type process struct {
	cmd    *exec.Cmd
	conn   *grpc.ClientConn // direct, so no network fault affects it
	log    logTail
	exited chan struct{}
	state  string // guarded by cluster.mu
}

// cluster owns the node processes and their network. The methods that change a process must not be
// called concurrently; the others may be called at any time.
type cluster struct {
	id      uint64
	binary  string
	dir     string
	network *network
	sockets *socketOwners
	reaper  *reaper // nil on Linux
	stop    context.CancelFunc
	running sync.WaitGroup

	mu        sync.Mutex
	processes [nodeCount + 1]*process // the latest of each node
}

// newCluster starts the network, but no node. The caller must call close.
func newCluster(binary, dir string) (c *cluster, err error) {
	c = &cluster{id: rand.Uint64() | 1, binary: binary, dir: dir}
	if c.sockets, err = newSocketOwners(); err != nil {
		return nil, err
	}
	if runtime.GOOS != "linux" {
		if c.reaper, err = startReaper(); err != nil {
			return nil, err
		}
	}
	if c.network, err = newNetwork(c.sockets.source); err != nil {
		c.reaper.close()
		return nil, err
	}
	ctx, stop := context.WithCancel(context.Background())
	c.stop = stop
	c.running.Go(func() { c.network.run(ctx) })
	return c, nil
}

// close kills all nodes. Their data is about to be removed, so a graceful stop would be wasted.
func (c *cluster) close() {
	for id := range allNodes {
		c.kill(id)
	}
	c.stop()
	c.running.Wait()
	c.reaper.close()
}

// endpoints returns the addresses for native clients, etcd clients and the public API.
func (c *cluster) endpoints() (native, etcd, api []string) {
	for _, r := range c.network.relays[1:] {
		native, etcd = append(native, r.main.String()), append(etcd, r.etcd.String())
		api = append(api, r.api.String())
	}
	return native, etcd, api
}

// command returns a node's command line. It inherits no environment, because every flag has a
// variable that may be set for a real cluster.
func (c *cluster) command(id ids.NodeID, listen ports) *exec.Cmd {
	relay := c.network.relays[id]
	join := "--join=" + c.network.relays[1].main.String()
	if id == 1 {
		join = "--force-init" // the addresses are new
	}
	cmd := exec.Command(c.binary, "start", join,
		"--data="+filepath.Join(c.dir, id.String()), fmt.Sprintf("--cluster=%016x", c.id),
		"--listen="+listen.main.String(), "--advertise="+relay.main.String(),
		"--etcd="+listen.etcd.String(), "--etcd-advertise="+relay.etcd.String(),
		"--api="+listen.api.String(), "--http="+anyPort, fmt.Sprintf("--replication=%d", nodeCount),
		"--merge-below=0",    // the sample ranges are tiny
		"--dead-after=8760h", // there is no spare node to replace a dead one
		"--reserve=32MiB", "--log-level=warn")
	// The node sizes its caches and memtables by this limit.
	cmd.Env = []string{"GOMEMLIMIT=256MiB"}
	cmd.Dir, cmd.SysProcAttr = c.dir, inGroup(c.reaper.group())
	return cmd
}

// start starts a node that is down, and waits until it has an identity. A new node gets the next
// free ID, so new nodes must be started in order.
func (c *cluster) start(ctx context.Context, id ids.NodeID) error {
	ctx, cancel := context.WithTimeout(ctx, nodeStartTimeout)
	defer cancel()
	for attempt := 1; ; attempt++ {
		free, err := openRelay()
		if err != nil {
			return err
		}
		free.close()
		p, err := c.spawn(id, free.ports)
		if err != nil {
			return fmt.Errorf("start %s: %w", c.binary, err)
		}
		if err = c.awaitIdentity(ctx, id, p, free.ports); err == nil {
			return nil
		}
		c.kill(id)
		if attempt == startAttempts || p.cmd.ProcessState.ExitCode() != exitRefused {
			return err
		}
	}
}

func (c *cluster) spawn(id ids.NodeID, listen ports) (p *process, err error) {
	p = &process{cmd: c.command(id, listen), exited: make(chan struct{}), state: stateRunning}
	p.cmd.Stderr = &p.log
	if p.conn, err = dial(listen.main.String(), labAgent); err != nil {
		return nil, err
	}
	if err := c.sockets.start(id, p.cmd); err != nil {
		return nil, errors.Join(err, p.conn.Close())
	}
	c.mu.Lock()
	c.processes[id] = p
	c.mu.Unlock()
	c.running.Go(func() {
		_ = p.cmd.Wait() // a node that fails explains why in its last line
		if state := p.cmd.ProcessState; state.ExitCode() <= 0 || p.log.lastLine() == "" {
			fmt.Fprintf(&p.log, "\n%v\n", state)
		}
		c.sockets.forget(p.cmd.Process.Pid)
		_ = p.conn.Close()
		c.mu.Lock()
		defer c.mu.Unlock()
		c.network.attach(id, ports{})
		if p.state != stateKilled {
			p.state = stateExited
		}
		close(p.exited)
	})
	return p, nil
}

// awaitIdentity connects the relay to a new process once it has shown the demo's cluster ID. The
// relay therefore never forwards to an unrelated process that has taken the port.
func (c *cluster) awaitIdentity(ctx context.Context, id ids.NodeID, p *process, at ports) error {
	for control := adminpb.NewControlClient(p.conn); ; ctxtime.Sleep(ctx, startPoll) {
		reply, err := control.Time(ctx, &adminpb.TimeRequest{ClusterId: c.id})
		c.mu.Lock()
		exited := p.state == stateExited
		if err == nil && !exited {
			c.network.attach(id, at)
		}
		c.mu.Unlock()
		switch {
		case exited:
			return fmt.Errorf("%v exited: %s", id, p.log.lastLine())
		case err == nil && reply.GetNodeId() != uint64(id):
			return fmt.Errorf("%v joined as n%d: start the demo again", id, reply.GetNodeId())
		case err == nil:
			return nil
		case ctx.Err() != nil:
			return fmt.Errorf("%v did not start: %w", id, ctx.Err())
		}
	}
}

// process returns a node's latest process and its state.
func (c *cluster) process(id ids.NodeID) (*process, string) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if p := c.processes[id]; p != nil {
		return p, p.state
	}
	return nil, stateKilled
}

// signal signals a node's process and records the resulting state, unless it is already dead.
func (c *cluster) signal(id ids.NodeID, s os.Signal, state string) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if p := c.processes[id]; p != nil && !isDown(p.state) && p.cmd.Process.Signal(s) == nil {
		p.state = state
	}
}

func isDown(state string) bool { return state == stateKilled || state == stateExited }

// kill sends SIGKILL, which also ends a paused process, and waits for the exit.
func (c *cluster) kill(id ids.NodeID) {
	c.signal(id, os.Kill, stateKilled)
	if p, _ := c.process(id); p != nil {
		<-p.exited
	}
}

// isArranged reports whether there is no fault, except that the given node is unplugged. Pass
// outside for no fault at all.
func (c *cluster) isArranged(unplugged ids.NodeID) bool {
	for id := range allNodes {
		if _, state := c.process(id); state != stateRunning {
			return false
		}
	}
	w, _ := c.network.snapshot()
	return w == onlyUnplugged(unplugged)
}

// arrange makes isArranged true.
func (c *cluster) arrange(ctx context.Context, unplugged ids.NodeID) (err error) {
	c.network.rewire(func(w *wiring) { *w = onlyUnplugged(unplugged) })
	for id := range allNodes {
		c.signal(id, resumeSignal, stateRunning)
	}
	for id := range allNodes {
		if _, state := c.process(id); isDown(state) {
			err = errors.Join(err, c.start(ctx, id))
		}
	}
	return err
}

func onlyUnplugged(id ids.NodeID) (w wiring) {
	w.unplugged[id] = id != outside
	return w
}

// hasQuorum reports whether a node runs and has working cables to enough running nodes to lead.
func (c *cluster) hasQuorum(id ids.NodeID) bool {
	w, _ := c.network.snapshot()
	reached := 0
	for peer := range allNodes {
		_, state := c.process(peer)
		switch {
		case state != stateRunning && peer == id:
			return false
		case state == stateRunning && !w.blocks(id, peer):
			reached++
		}
	}
	return reached > nodeCount/2
}

// logTail keeps the end of a node's output. It is safe for concurrent use.
type logTail struct {
	mu   sync.Mutex
	text []byte
}

// Write implements io.Writer.
func (t *logTail) Write(b []byte) (int, error) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.text = append(t.text, b...)
	if extra := len(t.text) - maxLogBytes; extra > 0 {
		t.text = append(t.text[:0], t.text[extra:]...)
	}
	return len(b), nil
}

// lastLine returns the last line, or the message before the stack dump of a panic or fatal error.
func (t *logTail) lastLine() string {
	t.mu.Lock()
	defer t.mu.Unlock()
	text := strings.TrimSpace(string(t.text))
	for line := range strings.Lines(text) {
		if strings.HasPrefix(line, "panic: ") || strings.HasPrefix(line, "fatal error: ") {
			return strings.TrimSpace(line)
		}
	}
	return text[strings.LastIndexByte(text, '\n')+1:]
}
