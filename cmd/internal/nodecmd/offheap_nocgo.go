//go:build !cgo

package nodecmd

// Without cgo, Pebble's block cache and memtables are on the Go heap.
const engineIsOffHeap = false
