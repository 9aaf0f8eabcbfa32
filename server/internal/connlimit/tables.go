package connlimit

import (
	"io"
	"sync"
	"sync/atomic"
)

// A large store keeps more than storeFiles tables open. Clients may use the descriptors for those
// until the store has grown to need them.

//lint:allow package-var shared by all listeners, as the descriptors are
var tables tableShare

type tableShare struct {
	extra atomic.Uint64 // descriptors that the store may still take, beyond storeFiles

	mu   sync.Mutex
	lent map[io.Closer]uint64 // connections whose descriptors the store may need, and their numbers
}

// maxExtraTables gives the store up to a third of a generous limit. A terabyte has about 15,000
// tables.
func maxExtraTables(files uint64) uint64 {
	const generous, share, limit = 1 << 14, 3, 1 << 17
	return min((max(files, generous)-generous)/share, limit)
}

// OpenTables returns how many tables the store may keep open.
func OpenTables() int { return storeFiles + int(maxExtraTables(openFilesLimit())) }

// ReserveTables reserves descriptors for those of the store's tables that are not open yet. It
// closes the connections that hold them, and returns their number. Other nodes can connect again at
// once. ownFiles covers the growth between two calls.
func ReserveTables(count, open uint64) (closed int) {
	return tables.reserve(count, open, openFilesLimit())
}

func (s *tableShare) reserve(count, open, files uint64) int {
	extra := min(count, storeFiles+maxExtraTables(files))
	extra -= min(extra, max(open, storeFiles))
	if s.extra.Swap(extra) >= extra {
		return 0
	}
	var needed []io.Closer
	s.mu.Lock()
	for c, number := range s.lent {
		if number+storeFiles+extra+ownFiles >= files {
			needed = append(needed, c)
		}
	}
	s.mu.Unlock()
	for _, c := range needed {
		_ = c.Close() // calls release
	}
	return len(needed)
}

// lend records a connection if the store may need its descriptor later.
func (s *tableShare) lend(c io.Closer, number, files uint64) {
	if number+storeFiles+maxExtraTables(files)+ownFiles < files {
		return
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.lent == nil {
		s.lent = map[io.Closer]uint64{}
	}
	s.lent[c] = number
}

func (s *tableShare) release(c io.Closer) {
	s.mu.Lock()
	defer s.mu.Unlock()
	delete(s.lent, c)
}
