package rpc

import (
	"crypto/aes"
	"crypto/cipher"
	"crypto/hmac"
	"crypto/sha256"
	"encoding/binary"
	"errors"
	"fmt"
	"sync"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// Seals encrypt and authenticate the datagrams between nodes, whose streams are protected by TLS.
//
// Each process draws a secret. From it follows a key for each other node, which that node learns
// from the hello on a stream, and seals its datagrams to this process with. So a restarted process
// is reached after its next hello, and only then: no datagram counts before one anyway (detour.go).
// The sender's life and nonce go into the cipher's key, so its counter of datagrams may begin anew
// with each process. A datagram may be delayed or come twice, with a seal as without.
//
// Who passes a datagram on opens its seal and puts on its own: nodes of a cluster trust each other.
//
// A nil *Seals leaves datagrams as they are.
type Seals struct {
	only bool // datagrams without a seal are neither sent nor heard

	mu     sync.Mutex
	secret [sha256.Size]byte
	out    map[ids.NodeID]*seal // with the keys of others
	in     map[ids.NodeID]*seal // with keys of this process
	sent   uint64
}

// seal is the cipher for datagrams of one process to another.
type seal struct {
	from        ids.NodeID
	life, nonce uint64 // of the sender
	aead        cipher.AEAD
}

const (
	// sealedVersion is the first byte of a sealed datagram, where a frame has frameVersion.
	sealedVersion = 2
	// Layout: version(1) sender(8) its life(8) and nonce(8) number(8), then the encrypted frame.
	sealHead = 1 + 4*8
)

var errUnsealed = errors.New("a datagram without a seal")

// NewSeals returns the seals of a process. secret must be random. only: datagrams without a seal
// are refused; otherwise nodes that have no TLS yet are heard, too.
func NewSeals(secret [sha256.Size]byte, only bool) *Seals {
	return &Seals{
		secret: secret, only: only,
		out: make(map[ids.NodeID]*seal), in: make(map[ids.NodeID]*seal),
	}
}

// Rekey replaces the secret, so that the keys that were given out no longer work. The caller must
// then have the nodes that it still trusts reconnect: they learn their new keys from the hellos.
func (s *Seals) Rekey(secret [sha256.Size]byte) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.secret = secret
	clear(s.in)
}

func mac(key []byte, fields ...uint64) []byte {
	h := hmac.New(sha256.New, key)
	_, _ = h.Write(appendFields(nil, fields...)) // a hash never fails
	return h.Sum(nil)
}

// keyFor returns the key for datagrams from a node to this process.
func (s *Seals) keyFor(n ids.NodeID) []byte {
	if s == nil {
		return nil
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	return keyOf(s.secret, n)
}

func keyOf(secret [sha256.Size]byte, n ids.NodeID) []byte { return mac(secret[:], uint64(n)) }

func newSeal(key []byte, from ids.NodeID, life, nonce uint64) (*seal, error) {
	block, err := aes.NewCipher(mac(key, life, nonce))
	if err != nil {
		return nil, fmt.Errorf("seal datagrams: %w", err)
	}
	aead, err := cipher.NewGCM(block)
	if err != nil {
		return nil, fmt.Errorf("seal datagrams: %w", err)
	}
	return &seal{from, life, nonce, aead}, nil
}

// note takes the key that a node has told in its hello; self is what this process says of itself.
func (s *Seals) note(n ids.NodeID, key []byte, self *metapb.Hello) {
	if s == nil {
		return
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	delete(s.out, n)
	if len(key) == 0 {
		return
	}
	by := ids.NodeID(self.GetNodeId())
	if found, err := newSeal(key, by, self.GetLife(), self.GetMark()); err == nil {
		s.out[n] = found
	}
}

// seal seals a frame for a node.
func (s *Seals) seal(n ids.NodeID, frame []byte) ([]byte, error) {
	if s == nil {
		return frame, nil
	}
	s.mu.Lock()
	to := s.out[n]
	s.sent++
	number := s.sent
	s.mu.Unlock()
	switch {
	case to == nil && s.only:
		return nil, fmt.Errorf("no key for datagrams to %v is known yet", n)
	case to == nil:
		return frame, nil
	}
	buf := make([]byte, 0, sealHead+len(frame)+to.aead.Overhead())
	buf = appendFields(append(buf, sealedVersion), uint64(to.from), to.life, to.nonce, number)
	return to.aead.Seal(buf, nonceOf(number), frame, buf), nil
}

func nonceOf(number uint64) []byte {
	return binary.LittleEndian.AppendUint64(make([]byte, 4, 12), number)
}

// open returns the frame of a datagram.
func (s *Seals) open(data []byte) ([]byte, error) {
	if s == nil || len(data) == 0 || data[0] != sealedVersion {
		if s != nil && s.only {
			return nil, errUnsealed
		}
		return data, nil
	}
	if len(data) < sealHead {
		return nil, fmt.Errorf("%w: a sealed datagram of %d bytes", errCorrupt, len(data))
	}
	head, body := data[:sealHead], data[sealHead:]
	from, life, nonce := ids.NodeID(field(head[1:], 0)), field(head[1:], 1), field(head[1:], 2)
	s.mu.Lock()
	by, secret := s.in[from], s.secret
	s.mu.Unlock()
	fresh := by == nil || by.life != life || by.nonce != nonce
	if fresh {
		var err error
		if by, err = newSeal(keyOf(secret, from), from, life, nonce); err != nil {
			return nil, err
		}
	}
	frame, err := by.aead.Open(nil, nonceOf(field(head[1:], 3)), body, head)
	if err != nil {
		return nil, fmt.Errorf("a datagram that says it is from %v has another seal", from)
	}
	if fresh { // it is from there: not everybody may fill the map
		s.mu.Lock()
		if s.secret == secret { // not if Rekey ran meanwhile
			s.in[from] = by
		}
		s.mu.Unlock()
	}
	return frame, nil
}
