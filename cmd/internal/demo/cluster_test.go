//go:build linux

package demo

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
)

func TestANodeThatCrashesIsNotStartedAgain(t *testing.T) {
	for end, want := range map[string]int{"exit 1": startAttempts, "exit 2": 1, "kill -9 $$": 1} {
		t.Run(end, func(t *testing.T) {
			// A node's first argument is "start", which the shell takes as the name of a script.
			dir, script := t.TempDir(), []byte("echo >>starts; "+end)
			if err := os.WriteFile(filepath.Join(dir, "start"), script, 0o600); err != nil {
				t.Fatal(err)
			}
			c := must(newCluster("/bin/sh", dir))(t)
			defer c.close()
			err := c.start(t.Context(), 1)
			starts := len(must(os.ReadFile(filepath.Join(dir, "starts")))(t))
			if err == nil || starts != want {
				t.Errorf("got %v after %d starts, want an error after %d", err, starts, want)
			}
		})
	}
}

func TestAnExitIsExplainedByItsMessage(t *testing.T) {
	stack := strings.Repeat("\ngoroutine 1 [running]:\nmain.main()\n\tmain.go:3 +0x1c\n", 500)
	for want, rest := range map[string]string{
		"panic: bad index": stack, "fatal error: out of memory": stack, "the disk is full": "",
	} {
		var log logTail
		fmt.Fprintf(&log, "a warning\n%s\n%s", want, rest)
		if got := log.lastLine(); got != want {
			t.Errorf("got %q, want %q", got, want)
		}
	}
}
