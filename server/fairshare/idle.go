package fairshare

import (
	"cmp"
	"fmt"
	"os"
	"syscall"
)

// idleDetector finds the moments at which the process has a core to spare.
//
// Goroutines have no priorities. However, the Go scheduler polls the network only when a core has
// no runnable goroutine, or after 10 ms without a poll (findRunnable and sysmon in
// runtime/proc.go). A goroutine that waits in the poller for a pipe therefore resumes when the
// runnable work is done, together with the readers of all sockets that have data. runtime.Gosched
// would not do: it returns before the network is polled.
type idleDetector struct {
	r, w *os.File
	raw  syscall.RawConn // of r
}

func newIdleDetector() (*idleDetector, error) {
	r, w, err := os.Pipe()
	if err != nil {
		return nil, fmt.Errorf("create a pipe: %w", err)
	}
	d := &idleDetector{r: r, w: w}
	if d.raw, err = r.SyscallConn(); err != nil {
		d.close()
		return nil, fmt.Errorf("use a pipe: %w", err)
	}
	return d, nil
}

func (d *idleDetector) close() { _, _ = d.r.Close(), d.w.Close() }

// await returns after the next poll of the network.
func (d *idleDetector) await() error {
	var token [1]byte
	var writeErr error
	written := false
	// A plain Read would find the byte and never enter the poller.
	err := d.raw.Read(func(uintptr) (done bool) {
		if written {
			return true
		}
		_, writeErr = d.w.Write(token[:])
		written = true
		return writeErr != nil
	})
	if err = cmp.Or(err, writeErr); err == nil {
		_, err = d.r.Read(token[:])
	}
	if err != nil {
		return fmt.Errorf("wait for an idle core: %w", err)
	}
	return nil
}
