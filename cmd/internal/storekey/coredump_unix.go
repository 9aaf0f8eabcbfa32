//go:build unix

package storekey

import (
	"fmt"
	"syscall"
)

// preventCoreDumps keeps a crash from writing keys and values to the disk.
func preventCoreDumps() error {
	if err := syscall.Setrlimit(syscall.RLIMIT_CORE, &syscall.Rlimit{}); err != nil {
		return fmt.Errorf("disable core dumps, which would contain the store key: %w", err)
	}
	return nil
}
