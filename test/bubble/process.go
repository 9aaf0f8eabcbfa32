package bubble

import (
	"context"
	"log/slog"
	"net/netip"
)

// Process is a running node or tool. The test's end kills it.
type Process struct {
	*Host
	logBuffer
	// Logger writes to what Log returns.
	Logger *slog.Logger

	cancel context.CancelFunc
	done   chan struct{}
	err    error
}

func (w *World) start(
	name string, ip netip.Addr, run func(context.Context, *Process) error,
) *Process {
	ctx, cancel := context.WithCancel(context.Background())
	p := &Process{Host: w.host(ip), cancel: cancel, done: make(chan struct{})}
	p.Logger = w.logger(name, &p.logBuffer)
	//lint:allow bare-go the cleanup waits for it
	go func() {
		defer close(p.done)
		defer p.Abort()
		p.err = run(ctx, p)
	}()
	w.t.Cleanup(p.Kill)
	return p
}

// Done is closed when the process has ended.
func (p *Process) Done() <-chan struct{} { return p.done }

// Running reports whether the process has not ended yet.
func (p *Process) Running() bool {
	select {
	case <-p.done:
		return false
	default:
		return true
	}
}

// Wait waits for the process to end, and returns its error.
func (p *Process) Wait() error {
	<-p.done
	return p.err
}

// Stop ends the process as SIGTERM would, and returns its error.
func (p *Process) Stop() error {
	p.cancel()
	return p.Wait()
}

// Abort ends the process as SIGKILL would, as far as other processes and buckets can tell. A node
// still closes its store. Abort does not wait, so the process itself may call it.
func (p *Process) Abort() {
	p.kill()
	p.cancel()
}

// AbortAfter calls Abort when the process has sent data so many more times. The last request
// arrives, and its response does not.
func (p *Process) AbortAfter(sends int) {
	p.net.mu.Lock()
	defer p.net.mu.Unlock()
	p.sendsLeft, p.abort = sends, p.Abort
}

// Kill calls Abort, and waits for the process's goroutines.
func (p *Process) Kill() {
	p.Abort()
	<-p.done
}
