package sim

import (
	"crypto/sha256"
	"fmt"
	"sync/atomic"

	"github.com/flotilla-kv/flotilla/internal/invariant"
	"github.com/flotilla-kv/flotilla/store/encfs"
)

// storeKeys returns the keys of the node's store. The seed decides whether it is encrypted, without
// drawing a random number. An encrypted node rotates its key at each start. It keeps all keys,
// because its disk may be rolled back.
func (n *node) storeKeys() encfs.Keys {
	if !n.encrypted {
		return nil
	}
	const count = 3
	var text []byte
	for i := range count {
		text = fmt.Appendf(text, "%064x\n", (int(n.incarnation)+i)%count)
	}
	keys, err := encfs.ParseKeys(text)
	invariant.Check(err == nil, "store keys: %v", err)
	// No trace depends on the ciphertext, so files may draw their keys in any order.
	seed, incarnation := n.sim.options.Seed, n.incarnation
	var draws atomic.Uint64
	return keys.ForSimulation(func(p []byte) {
		name := fmt.Appendf(nil, "%d %d %d", seed, incarnation, draws.Add(1))
		sum := sha256.Sum256(name)
		copy(p, sum[:])
	})
}
