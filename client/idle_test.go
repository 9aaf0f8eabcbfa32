package client_test

import (
	"regexp"
	"runtime"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/flotilla-kv/flotilla/client"
)

// A client may outlive any number of nodes, each with a new ID and address.
func TestAClientKeepsNoGoroutineForANodeThatIsGone(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		const nodes = 3
		s := startFake(t, nodes)
		c := s.open(t)
		// The second round shows that a node may also return.
		for range 2 {
			for n := 1; n <= nodes; n++ {
				s.Transfer("k", n)
				putAndWatch(t, c, "k")
			}
			for n := 1; n <= nodes; n++ {
				s.Stop(n)
			}
			time.Sleep(time.Hour)
			synctest.Wait()
			for _, stack := range bubbleStacks() {
				if strings.Contains(stack, "flotilla/client.") || strings.Contains(stack, "grpc") {
					t.Fatalf("a goroutine remains:\n%s", stack)
				}
			}
			for n := 1; n <= nodes; n++ {
				if err := s.Restart(n); err != nil {
					t.Fatal(err)
				}
			}
		}
	})
}

func putAndWatch(t *testing.T, c *client.Client, key string) {
	t.Helper()
	for batch, err := range c.WatchPrefix(t.Context(), []byte(key)) {
		if len(batch.Events) > 0 {
			return
		}
		if err == nil {
			_, err = c.PutWith(t.Context(), []byte(key), []byte("v"))
		}
		if err != nil {
			t.Fatal(err)
		}
	}
}

// bubbleStacks returns the stacks of the other goroutines in the caller's bubble.
func bubbleStacks() (stacks []string) {
	dump := make([]byte, 32<<20)
	all := strings.Split(string(dump[:runtime.Stack(dump, true)]), "\n\n")
	bubble := regexp.MustCompile(`synctest bubble \d+\b`)
	own := bubble.FindString(all[0])
	for _, stack := range all[1:] {
		if bubble.FindString(stack) == own {
			stacks = append(stacks, stack)
		}
	}
	return stacks
}
