package signal

import (
	"sync"
	"testing"
	"testing/synctest"
	"time"
)

func TestMutexExcludesWhileAFakeClockAdvances(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var m Mutex
		var wg sync.WaitGroup
		count := 0
		for range 5 {
			wg.Go(func() {
				m.Lock()
				defer m.Unlock()
				before := count
				time.Sleep(time.Second)
				count = before + 1
			})
		}
		if wg.Wait(); count != 5 {
			t.Errorf("5 increments gave %d", count)
		}
	})
}
