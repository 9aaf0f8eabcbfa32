//go:build interleave

package interleave

// This is the only file that depends on the internals of Go. It has a build tag because it links
// only with -ldflags=-checklinkname=0.

import (
	"fmt"
	"os"
	"slices"
	"sync"
	"testing"
	"time"
	_ "unsafe" // for go:linkname

	"github.com/flotilla-kv/flotilla/internal/invariant"
	"github.com/flotilla-kv/flotilla/test/bubble"
)

// The runtime's tables of the reasons for which a goroutine can wait: their names, and whether the
// fake clock may advance meanwhile. Both tables are longer than this prefix. If the runtime has no
// such symbol, the variable is simply empty.
var (
	//go:linkname waitReasons runtime.waitReasonStrings
	waitReasons [32]string
	//go:linkname isIdle runtime.isIdleInSynctest
	isIdle [32]bool
)

// idleOnMutexes lets the fake clock advance while a goroutine waits for a mutex. Otherwise a pause
// in a critical section would stop the clock for good.
func idleOnMutexes() error {
	if i := slices.Index(waitReasons[:], "sleep"); i < 0 || !isIdle[i] {
		return fmt.Errorf("%q is not an idle wait reason", "sleep")
	}
	for _, reason := range []string{"sync.Mutex.Lock", "sync.RWMutex.Lock", "sync.RWMutex.RLock"} {
		i := slices.Index(waitReasons[:], reason)
		if i < 0 {
			return fmt.Errorf("%q is not a wait reason", reason)
		}
		isIdle[i] = true
	}
	return nil
}

func TestMain(m *testing.M) {
	if err := idleOnMutexes(); err != nil {
		fmt.Printf("the Go runtime has changed: %v. Adapt mutex_test.go to waitReasonStrings and isIdleInSynctest in runtime/runtime2.go\n", err)
		os.Exit(1)
	}
	// A planted bug is for the checker to catch, not for an assertion.
	invariant.Enabled = os.Getenv(canaryVariable) == ""
	m.Run()
}

// If the runtime no longer obeys its table, the watchdog of package bubble ends this test.
func TestTheRuntimeLetsTheClockAdvanceDuringAWaitForAMutex(t *testing.T) {
	bubble.Run(t, func(*testing.T, *bubble.World) {
		var plain sync.Mutex
		var shared sync.RWMutex
		for _, pair := range [][2]sync.Locker{
			{&plain, &plain}, {&shared, shared.RLocker()}, {shared.RLocker(), &shared},
		} {
			pair[0].Lock()
			time.AfterFunc(time.Second, pair[0].Unlock)
			pair[1].Lock()
			time.Sleep(time.Second)
			pair[1].Unlock()
		}
	})
}

func TestTheRuntimeRevealsWhetherAGoroutineIsInABubble(t *testing.T) {
	if inBubble() {
		t.Error("inBubble is true outside a bubble")
	}
	bubble.Run(t, func(t *testing.T, _ *bubble.World) {
		if !inBubble() {
			t.Error("inBubble is false in a bubble")
		}
	})
}
