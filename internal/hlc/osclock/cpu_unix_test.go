//go:build linux || darwin || freebsd

package osclock

import (
	"runtime"
	"testing"
	"time"
)

// With a single processor, the other goroutine would run on the waiting goroutine's thread if that
// thread were not locked. Not parallel: it sets GOMAXPROCS.
func TestCPUTimeExcludesWaitingAndOtherGoroutines(t *testing.T) {
	defer runtime.GOMAXPROCS(runtime.GOMAXPROCS(1))
	c := New()
	other := make(chan time.Duration)
	began := c.StartCPU()
	go func() {
		began := c.StartCPU()
		for start := time.Now(); time.Since(start) < 100*time.Millisecond; {
		}
		other <- c.StopCPU(began)
	}()
	worked := <-other
	if waited := c.StopCPU(began); worked <= 0 || waited > worked/2 {
		t.Errorf("the working goroutine used %v of CPU time, and the waiting one %v", worked, waited)
	}
}
