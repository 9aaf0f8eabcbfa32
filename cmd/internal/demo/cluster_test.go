//go:build linux

package demo

import (
	"os"
	"path/filepath"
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
