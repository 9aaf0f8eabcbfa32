package bubble

import (
	"bytes"
	"flag"
	"io"
	"log/slog"
	"net/netip"
	"os"
	"os/signal"
	"runtime"
	"sync"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/flotilla-kv/flotilla/internal/certs"
)

//lint:allow package-var a flag of the test binary
var printLogs = flag.Bool("bubble.log", false, "print the logs of the nodes and tools in bubbles")

// World is everything in one bubble.
type World struct {
	// Clients is a host outside all sites, and Storage is the host of all buckets.
	Clients, Storage *Host

	t     *testing.T
	net   *network
	sites byte
	ca    *certs.CA
	certs string
}

// Run runs f in a new bubble, and then stops whatever f has started there. The test must not be
// parallel, because a sync.Pool would carry channels into or out of the bubble, which is fatal.
func Run(t *testing.T, f func(*testing.T, *World)) {
	t.Helper()
	// Commands handle signals, for which the first call starts goroutines that never end.
	signals := make(chan os.Signal, 1)
	signal.Notify(signals, syscall.SIGPIPE)
	signal.Stop(signals)
	emptyPools()
	defer emptyPools()
	done := make(chan struct{})
	var watchdog sync.WaitGroup
	watchdog.Go(func() { watchClock(done) })
	defer watchdog.Wait()
	defer close(done)
	synctest.Test(t, func(t *testing.T) {
		// The fake clock starts in 2000, which nodes take for a clock that was never set.
		time.Sleep(time.Until(time.Date(2027, 1, 1, 0, 0, 0, 0, time.UTC)))
		// The clock stops with the test, so let the timers of idle connections fire first.
		t.Cleanup(func() { time.Sleep(3 * time.Minute) })
		w := &World{t: t, net: newNetwork()}
		w.Clients, w.Storage = w.host(address(0, 1)), w.host(address(0, 2))
		f(t, w)
	})
}

// emptyPools relies on a sync.Pool keeping its items for one collection only.
func emptyPools() {
	runtime.GC()
	runtime.GC()
}

// address returns a loopback address, so that a dial outside the bubble stays on this machine.
func address(site, host byte) netip.Addr { return netip.AddrFrom4([4]byte{127, 73, site, host}) }

func (w *World) check(err error) {
	w.t.Helper()
	if err != nil {
		w.t.Fatal(err)
	}
}

// logBuffer keeps the log of a node or a tool.
type logBuffer struct {
	mu   sync.Mutex
	text bytes.Buffer
}

// Write implements io.Writer.
func (l *logBuffer) Write(p []byte) (int, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.text.Write(p)
}

// Log returns what has been logged so far.
func (l *logBuffer) Log() string {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.text.String()
}

func (w *World) logger(name string, out io.Writer) *slog.Logger {
	if *printLogs {
		out = io.MultiWriter(out, w.t.Output())
	}
	return slog.New(slog.NewTextHandler(out, nil)).With("process", name)
}
