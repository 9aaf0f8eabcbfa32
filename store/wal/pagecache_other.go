//go:build !linux

package wal

// evictPages does nothing: there is no portable way to evict the pages of a file.
func evictPages(uintptr) error { return nil }
