//go:build !unix

package keyguard

func disableCoreDumps() error { return nil }
