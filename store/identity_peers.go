package store

import (
	"encoding/binary"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/store/keys"
)

// peerRecord holds another node's latest incarnation and its nonce. A directory that was restored
// from a copy, identity files included, looks intact locally; only other nodes know that they have
// seen a later incarnation.
type peerRecord struct {
	incarnation ids.Incarnation
	nonce       uint64
}

// RecordPeer durably records a peer's incarnation and nonce. It returns ErrEarlierIncarnation for
// an incarnation before the recorded one, and ErrCopiedStore for a second nonce of the same
// incarnation. Recording a new incarnation blocks for one fsync. Any other call is a lookup that
// never waits for such a write, so known peers can reconnect while the disk hangs.
func (id *Identity) RecordPeer(n ids.NodeID, incarnation ids.Incarnation, nonce uint64) error {
	known, err := id.peer(n)
	if err != nil {
		return err
	}
	if incarnation <= known.incarnation {
		return known.check(n, incarnation, nonce)
	}
	id.peersMu.Lock()
	defer id.peersMu.Unlock()
	// Another goroutine may have recorded the peer in the meantime.
	if known, err = id.peer(n); err != nil {
		return err
	}
	if incarnation <= known.incarnation {
		return known.check(n, incarnation, nonce)
	}
	v := binary.BigEndian.AppendUint64(nil, uint64(incarnation))
	v = binary.BigEndian.AppendUint64(v, nonce)
	b := id.s.NewBatch()
	defer b.Close()
	err = b.b.Set(keys.Peer(n), v, nil)
	if err == nil {
		err = id.s.syncTracker.during(func() error { return id.s.commitAndSync(b) })
	}
	if err != nil {
		return fmt.Errorf("record peer %v in store %q: %w", n, id.s.o.Dir, err)
	}
	id.peers.Store(n, peerRecord{incarnation, nonce})
	return nil
}

// check returns an error if a peer reports an earlier incarnation than the recorded one, or the
// same incarnation with a different nonce.
func (known peerRecord) check(n ids.NodeID, incarnation ids.Incarnation, nonce uint64) error {
	switch {
	case incarnation < known.incarnation:
		return fmt.Errorf(
			"check peer %v: %w: got incarnation %d, but had already seen %d: its store was rolled back or replaced; %s",
			n, ErrEarlierIncarnation, incarnation, known.incarnation, remedyRebuild)
	case incarnation == known.incarnation && nonce != known.nonce:
		return fmt.Errorf(
			"check peer %v: %w: incarnation %d has nonces %016x and %016x: stop one of the two processes and remove its directory",
			n, ErrCopiedStore, incarnation, known.nonce, nonce)
	}
	return nil
}

// peer returns a node's record, or the zero value if none exists. The cache has one entry per
// node ever seen.
func (id *Identity) peer(n ids.NodeID) (peerRecord, error) {
	if p, ok := id.peers.Load(n); ok {
		return p.(peerRecord), nil
	}
	v, err := id.s.get(keys.Peer(n))
	if err != nil {
		return peerRecord{}, err
	}
	var p peerRecord
	if v != nil {
		if len(v) != 16 {
			return peerRecord{}, fmt.Errorf(
				"store %q: peer record for %v has invalid length %d",
				id.s.o.Dir, n, len(v))
		}
		p = peerRecord{ids.Incarnation(binary.BigEndian.Uint64(v)), binary.BigEndian.Uint64(v[8:])}
	}
	// Another goroutine may have recorded the peer since the read.
	newest, _ := id.peers.LoadOrStore(n, p)
	return newest.(peerRecord), nil
}

// positions detects disk rollback. A store's position is a counter that increases with, and is
// written by, its synced commits. A running node reports its position to its peers, along with the
// positions at which its incarnations started. If an incarnation started below a position that a
// peer saw in an earlier one, the disk was rolled back: an older copy of the directory was
// restored, or the log lost its tail cleanly. Such a store looks intact locally, but may have
// acknowledged data that it no longer has.
//
// A node writes its peers' positions with its own next synced commit, so that they survive a
// cluster-wide power failure. If the store goes idle and no such commit follows, SyncPeerPositions
// writes them.
//
// One case goes undetected: the loss of the very latest commits, if no peer that is still running
// or has an intact disk has received a position since. Package rpc describes how long that window
// is.
type positions struct {
	starts []IncarnationStart // this and earlier incarnations; immutable after Open
	// latest synced position; unsynced positions must not be reported to peers
	durable atomic.Uint64
	waits   atomic.Bool // a goroutine is waiting for durable to advance

	// mu is held during a commit that carries a position, so that positions reach the log in
	// increasing order.
	mu   sync.Mutex
	last uint64

	// peerSyncsLeft is the number of writes that SyncPeerPositions may still make. Each commit
	// resets it to peerSyncRounds.
	peerSyncsLeft atomic.Int32

	waiting struct {
		sync.Mutex
		moved chan struct{} // closed when durable advances; nil without waiters
	}
	peers struct {
		sync.Mutex
		by      map[ids.NodeID]IncarnationStart
		changed []ids.NodeID // peers whose positions are not written yet
	}
}

// IncarnationStart pairs an incarnation with a store position: either the position at which it
// started, or the highest one that a peer saw during it.
type IncarnationStart struct {
	Incarnation ids.Incarnation
	Position    uint64
	Nonce       uint64 // 0 if unknown, or for the current incarnation (see IdentityRecord)

	refused bool // the incarnation stopped because a peer had seen a higher position
}

// refusedBit is set in a stored incarnation number if a peer refused that incarnation; see
// MarkRefused.
const refusedBit = 1 << 63

// peerSyncRounds is the maximum number of writes that SyncPeerPositions makes after a commit. That
// is enough to persist the positions of the peers that acknowledged the commit. Later reports,
// which arrive while the store is idle, need not be durable.
const peerSyncRounds = 4

// maxIncarnationStarts bounds the number of remembered incarnations.
const maxIncarnationStarts = 32

// Position returns the store's durable position. It is cheap and safe for concurrent use.
func (s *Store) Position() uint64 { return s.positions.durable.Load() }

// IncarnationStarts returns the starting positions of this and earlier incarnations, oldest first,
// up to maxIncarnationStarts. The caller must not modify the result.
func (s *Store) IncarnationStarts() []IncarnationStart { return s.positions.starts }

// PositionAdvanced returns a channel that is closed once the position is above since.
func (s *Store) PositionAdvanced(since uint64) <-chan struct{} {
	p := &s.positions
	p.waiting.Lock()
	defer p.waiting.Unlock()
	if p.waiting.moved == nil {
		p.waiting.moved = make(chan struct{})
	}
	moved := p.waiting.moved
	p.waits.Store(true)
	if p.durable.Load() > since { // the position may have changed before waits was set
		p.wakeLocked()
	}
	return moved
}

func (p *positions) wakeLocked() {
	p.waits.Store(false)
	if p.waiting.moved != nil {
		close(p.waiting.moved)
		p.waiting.moved = nil
	}
}

// reached records that position n is durable.
func (p *positions) reached(n uint64) {
	for old := p.durable.Load(); old < n; old = p.durable.Load() {
		if p.durable.CompareAndSwap(old, n) {
			break
		}
	}
	if !p.waits.Load() {
		return
	}
	p.waiting.Lock()
	defer p.waiting.Unlock()
	p.wakeLocked()
}

// advance stages the next position and any new peer positions in a batch that will be synced. The
// caller must call advanced after the commit. If another commit with a position is in progress,
// advance stages nothing and returns 0; a later commit advances the position.
func (s *Store) advance(b *Batch) (n uint64, err error) {
	p := &s.positions
	if !p.mu.TryLock() {
		return 0, nil
	}
	n = p.last + 1
	v := binary.BigEndian.AppendUint64(nil, n)
	if err = b.b.Set(keys.Node(keys.NodePosition), v, nil); err != nil {
		return n, err
	}
	return n, p.stagePeerPositions(b)
}

// stagePeerPositions stages the peer positions that changed since the last call. The caller holds
// mu.
func (p *positions) stagePeerPositions(b *Batch) error {
	p.peers.Lock()
	defer p.peers.Unlock()
	for _, peer := range p.peers.changed {
		v := encodeStarts([]IncarnationStart{p.peers.by[peer]})
		if err := b.b.Set(keys.PeerPosition(peer), v, nil); err != nil {
			return err
		}
	}
	p.peers.changed = p.peers.changed[:0]
	return nil
}

// advanced releases the lock taken by advance, and records position n if it was committed.
func (p *positions) advanced(n uint64, committed bool) {
	if n == 0 {
		return
	}
	if committed {
		p.last = n
	}
	p.mu.Unlock()
}

// loadPosition reads the store's position and records it as the start of the next incarnation. That
// write becomes durable with the new identity record, which follows it.
func (s *Store) loadPosition(before IdentityRecord) error {
	incarnation := before.Incarnation + 1
	failed := func(err error) error {
		return unreadable(s.o.Dir, err, remedyRebuild)
	}
	v, err := s.get(keys.Node(keys.NodePosition))
	if err != nil {
		return failed(err)
	}
	n := uint64(0)
	if len(v) == 8 {
		n = binary.BigEndian.Uint64(v)
	}
	s.positions.last = n
	s.positions.durable.Store(n)
	starts, err := s.readStarts(keys.Node(keys.NodeIncarnationStarts))
	if err != nil {
		return failed(err)
	}
	// A crash before the identity record was written leaves an entry for an incarnation that never
	// started.
	starts = slices.DeleteFunc(starts, func(b IncarnationStart) bool {
		return b.Incarnation >= incarnation
	})
	if last := len(starts) - 1; last >= 0 && starts[last].Incarnation == before.Incarnation {
		starts[last].Nonce = before.Nonce
	}
	starts = trimStarts(append(starts, IncarnationStart{Incarnation: incarnation, Position: n}))
	s.positions.starts = starts
	b := s.NewBatch()
	defer b.Close()
	err = b.b.Set(keys.Node(keys.NodeIncarnationStarts), encodeStarts(starts), nil)
	if err == nil {
		_, err = s.commit(b)
	}
	if err != nil {
		return failed(err)
	}
	return nil
}

// trimStarts trims the list to maxIncarnationStarts. It first drops all but the first of
// consecutive refused incarnations, and then the oldest ones. Each refused incarnation advances the
// store a little, and only the first shows how far it was rolled back. Without that entry, an old
// copy would be accepted after enough restarts.
func trimStarts(all []IncarnationStart) []IncarnationStart {
	for len(all) > maxIncarnationStarts {
		drop := 0
		for i := 1; i < len(all) && drop == 0; i++ {
			if all[i-1].refused && all[i].refused {
				drop = i
			}
		}
		all = slices.Delete(all, drop, drop+1)
	}
	return all
}

// MarkRefused durably records that this incarnation is stopping because a peer has seen the store
// at a higher position. It blocks for an fsync.
func (id *Identity) MarkRefused() error {
	starts := slices.Clone(id.s.positions.starts)
	starts[len(starts)-1].refused = true
	b := id.s.NewBatch()
	defer b.Close()
	err := b.b.Set(keys.Node(keys.NodeIncarnationStarts), encodeStarts(starts), nil)
	if err == nil {
		err = id.s.commitAndSync(b)
	}
	if err != nil {
		return fmt.Errorf("record that peers refused store %q: %w", id.s.o.Dir, err)
	}
	return nil
}

func encodeStarts(all []IncarnationStart) []byte {
	var v []byte
	for _, b := range all {
		incarnation := uint64(b.Incarnation)
		if b.refused {
			incarnation |= refusedBit
		}
		v = binary.BigEndian.AppendUint64(v, incarnation)
		v = binary.BigEndian.AppendUint64(v, b.Position)
		v = binary.BigEndian.AppendUint64(v, b.Nonce)
	}
	return v
}

// readStarts reads a list of incarnation starts. A missing record yields an empty list.
func (s *Store) readStarts(key []byte) (all []IncarnationStart, err error) {
	v, err := s.get(key)
	if err != nil {
		return nil, err
	}
	if len(v)%24 != 0 {
		return nil, fmt.Errorf("store %q: record %x has invalid length %d", s.o.Dir, key, len(v))
	}
	for ; len(v) > 0; v = v[24:] {
		incarnation := binary.BigEndian.Uint64(v)
		all = append(all, IncarnationStart{
			Incarnation: ids.Incarnation(incarnation &^ refusedBit),
			Position:    binary.BigEndian.Uint64(v[8:]),
			Nonce:       binary.BigEndian.Uint64(v[16:]), refused: incarnation&refusedBit != 0,
		})
	}
	return all, nil
}

func (a IncarnationStart) newer(b IncarnationStart) bool {
	return a.Incarnation > b.Incarnation || a.Incarnation == b.Incarnation &&
		a.Position > b.Position
}

// RecordPeerPosition remembers the store position that a peer reported for one of its incarnations.
// It is safe for concurrent use and does not wait for the disk.
func (id *Identity) RecordPeerPosition(n ids.NodeID, at IncarnationStart) {
	if known, err := id.peer(n); err == nil && known.incarnation == at.Incarnation {
		at.Nonce = known.nonce
	}
	p := &id.s.positions
	p.peers.Lock()
	defer p.peers.Unlock()
	if !at.newer(p.peers.by[n]) {
		return
	}
	if p.peers.by == nil {
		p.peers.by = make(map[ids.NodeID]IncarnationStart)
	}
	p.peers.by[n] = at
	if !slices.Contains(p.peers.changed, n) {
		p.peers.changed = append(p.peers.changed, n)
	}
}

// SyncPeerPositions persists peer positions that no commit has written yet, provided that this
// store committed something recently. A peer may have acknowledged that commit, and if this node
// also loses power, no node might know the peer's position. Call it shortly after
// RecordPeerPosition; it blocks for an fsync if there is anything to write. It does not advance
// this store's own position, or two idle nodes would exchange new positions forever.
func (id *Identity) SyncPeerPositions() error {
	s, p := id.s, &id.s.positions
	if p.peerSyncsLeft.Load() <= 0 {
		return nil
	}
	b := s.NewBatch()
	defer b.Close()
	p.mu.Lock()
	err := p.stagePeerPositions(b)
	written := err == nil && !b.Empty()
	if written {
		_, err = s.commit(b)
	}
	p.mu.Unlock()
	if err != nil {
		return fmt.Errorf("persist peer positions: %w", err)
	}
	if !written {
		return nil
	}
	p.peerSyncsLeft.Add(-1)
	return s.Sync()
}

// PeerPosition returns the latest position that a peer reported to this or an earlier incarnation
// of this node.
func (id *Identity) PeerPosition(n ids.NodeID) (IncarnationStart, error) {
	stored, err := id.s.readStarts(keys.PeerPosition(n))
	p := &id.s.positions
	p.peers.Lock()
	defer p.peers.Unlock()
	newest := p.peers.by[n]
	if err == nil && len(stored) > 0 && stored[0].newer(newest) {
		newest = stored[0]
	}
	return newest, err
}

// CheckIncarnationStarts returns ErrDiskRollback if either of the following holds:
//
//   - An incarnation of the peer started below a position that this node saw earlier.
//   - The peer reports a different nonce for the incarnation in which this node saw that position.
//     Its store is then an old copy that was restarted often enough to overtake the original.
func (id *Identity) CheckIncarnationStarts(n ids.NodeID, starts []IncarnationStart) error {
	known, err := id.PeerPosition(n)
	if err != nil {
		return err
	}
	for _, b := range starts {
		if b.Incarnation > known.Incarnation && b.Position < known.Position {
			return fmt.Errorf("check peer %v: %w: incarnation %d started at position %d, but this node had already seen position %d: an older copy of its disk was restored, or the tail of its log was lost",
				n, ErrDiskRollback, b.Incarnation, b.Position, known.Position)
		}
		if b.Incarnation == known.Incarnation && b.Nonce != known.Nonce && b.Nonce != 0 &&
			known.Nonce != 0 {
			return fmt.Errorf(
				"check peer %v: %w: its incarnation %d has nonce %016x, but this node recorded %016x: it is running from an older copy of its disk",
				n, ErrDiskRollback, b.Incarnation, b.Nonce,
				known.Nonce)
		}
	}
	return nil
}
