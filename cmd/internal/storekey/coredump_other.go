//go:build !unix

package storekey

func preventCoreDumps() error { return nil }
