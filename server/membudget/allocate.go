package membudget

import (
	"context"
	"runtime"
	"runtime/metrics"
	"time"

	"github.com/flotilla-kv/flotilla/internal/ctxtime"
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
	// maxRoomWait bounds awaitRoom, because a heap may also be full of data that stays.
	maxRoomWait, roomCheckEvery = time.Second, 50 * time.Millisecond
)

// allocate returns the buffer for a message.
func allocate(n int) []byte {
	makeRoom(n)
	return make([]byte, n)
}

// makeRoom waits for a collection if the copies of a message would not fit into the heap, so that
// messages are not received or run faster than their garbage is freed.
func makeRoom(n int) (collected bool) {
	if n < minPaced {
		return false
	}
	if limit, heap := readHeap(); !needsCollection(uint64(n), limit, heap) {
		return false
	}
	runtime.GC()
	return true
}

// awaitRoom repeats makeRoom while the copies do not fit and over two thirds of the heap are live.
// Flushes, compactions and watches then still hold copies of earlier writes, which no budget
// counts. It leaves the call most of its time.
func awaitRoom(ctx context.Context, n int) {
	deadline := time.Now().Add(min(maxRoomWait, timeToWait(ctx)/4))
	for makeRoom(n) && time.Now().Before(deadline) {
		limit, heap := readHeap()
		if heap <= limit/3*2 || ctxtime.Sleep(ctx, roomCheckEvery) != nil {
			return
		}
	}
}

// readHeap returns the size of the heap's objects, dead or alive, and their limit. As in the
// runtime, that is the memory limit less all else in use: stacks, metadata and fragmentation.
func readHeap() (limit, heap uint64) {
	s := []metrics.Sample{
		{Name: "/gc/gomemlimit:bytes"}, {Name: "/memory/classes/heap/objects:bytes"},
		{Name: "/memory/classes/total:bytes"},
		{Name: "/memory/classes/heap/free:bytes"}, {Name: "/memory/classes/heap/released:bytes"},
	}
	metrics.Read(s)
	limit, heap = s[0].Value.Uint64(), s[1].Value.Uint64()
	other := s[2].Value.Uint64() - s[3].Value.Uint64() - s[4].Value.Uint64() - heap
	return limit - min(other, limit), heap
}

func needsCollection(message, limit, heap uint64) bool {
	return message > limit/pacedShare && heap+writeCopies*message > limit
}
