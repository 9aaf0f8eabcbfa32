//go:build cgo

package nodecmd

// With cgo, Pebble allocates its block cache and memtables with malloc, where the Go runtime does
// not count them.
const engineIsOffHeap = true
