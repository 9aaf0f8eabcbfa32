//go:build !linux && !darwin

package demo

import (
	"errors"
	"os"
	"syscall"
)

// Start refuses to run on these systems, so the rest of this file only has to compile.
const (
	supported = false

	pauseSignal, resumeSignal = syscall.Signal(0), syscall.Signal(0)
)

func tryLock(*os.File) error           { return errors.ErrUnsupported }
func isOwn(os.FileInfo) bool           { return false }
func freeBytes(string) (int64, error)  { return 0, errors.ErrUnsupported }
func inGroup(int) *syscall.SysProcAttr { return nil }

// IsBrokenPipe reports whether f is a pipe that has lost its reader.
func IsBrokenPipe(*os.File) bool { return false }
