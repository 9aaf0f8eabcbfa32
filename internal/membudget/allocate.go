package membudget

import (
	"runtime"
	"runtime/metrics"
)

// The budget bounds live messages, but not their garbage. Raft, the journal and the engine copy a
// large value several times within milliseconds, and the runtime's limit is soft: all that is
// allocated during a collection survives it. On a small node that can exceed the container's limit.
const (
	// minPaced is the size below which a message is not worth a look at the heap.
	minPaced = 1 << 20
	// pacedShare divides the runtime's limit. The copies of a smaller message fit above that limit,
	// so a large node, whose collections take longer, never waits.
	pacedShare = 128
	// writeCopies is about how often a value is copied before it is applied.
	writeCopies = 12
)

// allocate returns the buffer for a message.
func allocate(n int) []byte {
	makeRoom(n)
	return make([]byte, n)
}

// makeRoom waits for a collection if the copies of a message would not fit into the heap, so that
// messages are not received or run faster than their garbage is freed.
func makeRoom(n int) {
	if n < minPaced {
		return
	}
	s := []metrics.Sample{{Name: "/gc/gomemlimit:bytes"}, {Name: "/memory/classes/heap/objects:bytes"}}
	metrics.Read(s)
	if needsCollection(uint64(n), s[0].Value.Uint64(), s[1].Value.Uint64()) {
		runtime.GC()
	}
}

func needsCollection(message, limit, heap uint64) bool {
	return message > limit/pacedShare && heap+writeCopies*message > limit
}
