//go:build !linux

package wal

import "io"

// There is no portable way to bypass the page cache, or to evict the pages of a file.

func directReader(uintptr) (io.ReaderAt, error) { return nil, errNoDirectIO }

func evictPages(uintptr) error { return nil }
