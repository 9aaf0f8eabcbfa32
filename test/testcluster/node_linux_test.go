package testcluster

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
)

func TestSignalReturnsOnceTheProcessHasStopped(t *testing.T) {
	n := &Node{
		T: t, LogPath: filepath.Join(t.TempDir(), "log"),
		Executable: "sh", Flags: []string{"-c", "while :; do :; done"},
	}
	n.Start()
	defer n.Kill()
	for i := range 200 {
		n.Signal(syscall.SIGSTOP)
		stat, err := os.ReadFile(fmt.Sprintf("/proc/%d/stat", n.Cmd.Process.Pid))
		if err != nil || !strings.Contains(string(stat), ") T ") {
			t.Fatalf("pause %d: the process is not stopped: %s %v", i, stat, err)
		}
		n.Signal(syscall.SIGCONT)
	}
}
