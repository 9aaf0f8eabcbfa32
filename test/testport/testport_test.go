package testport

import (
	"fmt"
	"net"
	"testing"
)

// A reservation must not depend on files, which may belong to another user.
func TestABlockIsReservedWithoutAWritableDirectory(t *testing.T) {
	t.Setenv("TMPDIR", "/nonexistent")
	a, b := Block(t), Block(t)
	if a == b {
		t.Errorf("the block at %d was handed out twice", a)
	}
	if l, err := net.Listen("tcp", fmt.Sprint("127.0.0.1:", firstGuard+(a-first)/block)); err == nil {
		t.Errorf("another process could reserve the block at %d", a)
		_ = l.Close()
	}
}
