package bubble

import (
	"regexp"
	"runtime"
	"strings"
	"time"

	"github.com/flotilla-kv/flotilla/internal/invariant"
)

const (
	watchEvery    = 5 * time.Second // of real time
	maxStackBytes = 16 << 20
)

var mutexWait = regexp.MustCompile(`\[sync\.(RW)?Mutex\.`)

// watchClock ends the process if a mutex has stopped the fake clock for good. The test's timeout
// would come minutes later, and hide the cause among thousands of goroutines.
func watchClock(done <-chan struct{}) {
	for before := ""; ; {
		select {
		case <-done:
			return
		case <-time.After(watchEvery):
		}
		now := stuckGoroutines()
		invariant.Check(now == "" || now != before, "the fake clock has stopped, because a mutex is held across a wait: use a signal.Mutex\n\n%s", now)
		before = now
	}
}

// stuckGoroutines returns the stacks that wait for a mutex, if nothing in the bubble can run.
func stuckGoroutines() (stuck string) {
	all := make([]byte, maxStackBytes)
	for stack := range strings.SplitSeq(string(all[:runtime.Stack(all, true)]), "\n\n") {
		switch state, _, _ := strings.Cut(stack, "\n"); {
		case !strings.Contains(state, "synctest bubble") || strings.Contains(state, "(durable)"):
		case mutexWait.MatchString(state):
			stuck += stack + "\n\n"
		default:
			return ""
		}
	}
	return stuck
}
