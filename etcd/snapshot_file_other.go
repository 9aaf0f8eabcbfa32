//go:build !linux

package etcd

import (
	"errors"
	"os"
)

func createMemoryFile() (*os.File, string, error) {
	return nil, "", errors.New("that requires Linux")
}

func allocatedBytes(*os.File) (int, error) { return 0, errors.ErrUnsupported }
