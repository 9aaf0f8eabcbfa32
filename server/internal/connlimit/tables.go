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

	mu          sync.Mutex
	connections uint64
	lent        map[io.Closer]struct{} // connections whose descriptors the store may need
}

// maxExtraTables gives the store up to a third of a generous limit. A terabyte has about 15,000
// tables.
func maxExtraTables(files uint64) uint64 {
	const generous, share, limit = 1 << 14, 3, 1 << 17
	return min((max(files, generous)-generous)/share, limit)
}

// OpenTables returns how many tables the store may keep open.
func OpenTables() int { return storeFiles + int(maxExtraTables(openFilesLimit())) }

// ReserveTables keeps new connections from the descriptors of tables that are not open yet. If the
// existing connections leave too few for all tables, it closes some and returns their number. Other
// nodes can connect again at once. ownFiles covers the growth between two calls.
func ReserveTables(count, open uint64) (closed int) {
	return tables.reserve(count, open, openFilesLimit())
}

func (s *tableShare) reserve(count, open, files uint64) int {
	wanted := min(count, storeFiles+maxExtraTables(files))
	s.extra.Store(wanted - min(wanted, max(open, storeFiles)))
	if wanted <= storeFiles {
		return 0
	}
	var needed []io.Closer
	s.mu.Lock()
	for c := range s.lent {
		if s.connections-uint64(len(needed))+wanted+ownFiles <= files {
			break
		}
		needed = append(needed, c)
	}
	s.mu.Unlock()
	for _, c := range needed {
		_ = c.Close() // calls release
	}
	return len(needed)
}

// lend counts a connection, and records it if the store may need its descriptor later.
func (s *tableShare) lend(c io.Closer, number, files uint64) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.connections++; number+storeFiles+maxExtraTables(files)+ownFiles < files {
		return
	}
	if s.lent == nil {
		s.lent = map[io.Closer]struct{}{}
	}
	s.lent[c] = struct{}{}
}

func (s *tableShare) release(c io.Closer) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.connections--
	delete(s.lent, c)
}
