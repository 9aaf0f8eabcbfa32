//go:build !linux

package nodecmd

func relaxTimers() {}
