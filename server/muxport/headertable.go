package muxport

import (
	"encoding/binary"
	"slices"
	"sync"

	"golang.org/x/net/http2"
)

// headerTable follows the size of the dynamic table with which gRPC encodes its responses. gRPC
// lowers it when it acknowledges the client's SETTINGS, and never raises it. That is also the size
// which the next block must confirm, even if the client has since allowed more (RFC 7541, section
// 4.2). Confirming it sooner would evict entries that gRPC's earlier blocks refer to.
type headerTable struct {
	mu                      sync.Mutex
	requested, acknowledged uint64 // SETTINGS frames
	// cuts has falling sizes, which bounds its length. At most the first is acknowledged.
	cuts []tableCut
}

// tableCut is a size, and the number of the SETTINGS frame that set it.
type tableCut struct {
	settings uint64
	size     uint32
}

// request records a SETTINGS frame of the client.
func (t *headerTable) request(f frame) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.requested++
	for s := range slices.Chunk(f.payload(), 6) {
		if len(s) < 6 || binary.BigEndian.Uint16(s) != uint16(http2.SettingHeaderTableSize) {
			continue
		}
		size, n := binary.BigEndian.Uint32(s[2:]), len(t.cuts)
		if size < defaultHeaderTable && (n == 0 || size < t.cuts[n-1].size) {
			t.cuts = append(t.cuts, tableCut{t.requested, size})
		}
	}
}

// acknowledge records that the client is sent the next acknowledgement.
func (t *headerTable) acknowledge() {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.acknowledged++
	for len(t.cuts) > 1 && t.cuts[1].settings <= t.acknowledged {
		t.cuts = t.cuts[1:]
	}
}

func (t *headerTable) size() uint32 {
	t.mu.Lock()
	defer t.mu.Unlock()
	if len(t.cuts) == 0 || t.cuts[0].settings > t.acknowledged {
		return defaultHeaderTable
	}
	return t.cuts[0].size
}
