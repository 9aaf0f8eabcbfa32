package process

import (
	"os"
	"os/exec"
	"testing"
)

func TestHealthKeepsItsExitCodeWithoutAReader(t *testing.T) {
	long(t)
	c := startCluster(t, 1)
	reader, writer, err := os.Pipe()
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = writer.Close() }()
	_ = reader.Close()
	for _, format := range [][]string{nil, {"-o", "json"}} {
		args := append([]string{"health", "--wait", "1m", "--endpoints", c.Endpoints()[0]}, format...)
		health := exec.CommandContext(t.Context(), c.Binary("flotilla"), args...)
		health.Stdout = writer
		if err := health.Run(); err != nil {
			t.Errorf("%v: %v", args, err)
		}
	}
}
