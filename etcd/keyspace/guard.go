package keyspace

import (
	"bytes"
	"encoding/binary"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/flotilla-kv/flotilla/ranges/procedure"
)

// The node that a client talks to authorizes its request against a cached copy of the keyspace's
// users and roles, and names that copy in a Guard. The request fails with ErrAuthChanged unless the
// copy is current where the request executes, so a stale cache never grants anything. A request
// without a guard claims that authentication is disabled. It costs nothing, and leaders of earlier
// releases understand it.
//
// A guard is not a credential. Only nodes and cluster administrators can send keyspace requests.

// Guard is the precondition of a request.
type Guard struct {
	// Digest is the rbac.State.Digest that authorized the request, or 0 if authentication was
	// disabled, or Unchecked.
	Digest int64
	// The request is denied if a key outside Allowed is attached to one of Leases, or with
	// AllLeases to any lease.
	Leases    []int64
	AllLeases bool
	Allowed   []Span // sorted and disjoint
}

// Unchecked is the Guard.Digest of an administrator's request, to which users and roles do not
// apply.
const Unchecked = -1

// Span holds the keys in [Start, End). An empty End means no upper bound.
type Span struct{ Start, End []byte }

// Wrap returns a request that runs the given one if the guard holds.
func (g *Guard) Wrap(request []byte) []byte {
	b := make([]byte, 0, 2*binary.MaxVarintLen64+len(request))
	b = binary.AppendUvarint(append(b, kindGuard), uint64(g.Digest))
	count := uint64(len(g.Leases)) << 1
	if g.AllLeases {
		count |= 1
	}
	b = binary.AppendUvarint(b, count)
	for _, id := range g.Leases {
		b = binary.AppendUvarint(b, uint64(id))
	}
	b = binary.AppendUvarint(b, uint64(len(g.Allowed)))
	for _, s := range g.Allowed {
		b = appendBytes(appendBytes(b, s.Start), s.End)
	}
	return append(b, request...)
}

// cutGuard splits a request into its guard, which may be nil, and the rest, which is not empty.
func cutGuard(request []byte) (*Guard, []byte, error) {
	if len(request) == 0 {
		return nil, nil, errMalformed
	}
	if request[0] != kindGuard {
		return nil, request, nil
	}
	d := decoder{request[1:]}
	g := &Guard{Digest: int64(d.next())}
	count := d.next()
	g.AllLeases = count&1 != 0
	for n := count >> 1; n > 0 && d.data != nil; n-- {
		g.Leases = append(g.Leases, int64(d.next()))
	}
	for n := d.next(); n > 0 && d.data != nil; n-- {
		g.Allowed = append(g.Allowed, Span{Start: d.bytes(), End: d.bytes()})
	}
	if len(d.data) == 0 {
		return nil, nil, errMalformed
	}
	return g, d.data, nil
}

// needsGuard reports whether a request is one that clients make for keys, leases or users. Nodes
// send the others on their own behalf too. They check a client's permission for those beforehand,
// or add a guard even if authentication is disabled.
func needsGuard(kind byte) bool {
	switch kind {
	case kindPut, kindDelete, kindTxn, kindGrant, kindRevoke, kindChangeAuth,
		kindRange, kindLeases, kindLease, kindHistory, kindHash:
		return true
	}
	return false
}

func (g *Guard) scans() bool { return g != nil && (g.AllLeases || len(g.Leases) > 0) }

// check evaluates the guard, which may be nil, of a request of the given kind.
func (g *Guard) check(kind byte, rows procedure.Rows, head []byte, now *Head) errorCode {
	switch {
	case g == nil:
		if now.AuthEnabled && needsGuard(kind) {
			return codeAuthChanged
		}
		return codeOK
	case g.Digest != Unchecked && g.Digest != now.AuthDigest:
		return codeAuthChanged
	case g.AllLeases && !g.allowsAllLeases(rows, head):
		return codeDenied
	}
	for _, id := range g.Leases {
		if !g.allowsLease(rows, head, id) {
			return codeDenied
		}
	}
	return codeOK
}

// spanOf returns the allowed span that contains key, or nil.
func (g *Guard) spanOf(key []byte) *Span {
	i, exact := slices.BinarySearchFunc(g.Allowed, key, func(s Span, key []byte) int {
		return bytes.Compare(s.Start, key)
	})
	if !exact {
		i--
	}
	if i < 0 || len(g.Allowed[i].End) > 0 && bytes.Compare(key, g.Allowed[i].End) >= 0 {
		return nil
	}
	return &g.Allowed[i]
}

// allowsLease reads one attached key from each span, so its cost does not grow with the lease.
func (g *Guard) allowsLease(rows procedure.Rows, head []byte, id int64) bool {
	first, end := attachedRows(head, id)
	for from := first; ; {
		var s *Span
		found := false
		rows.Scan(from, end, 1, func(key, _ []byte) bool {
			s, found = g.spanOf(key[len(first):]), true
			return false
		})
		if s == nil || len(s.End) == 0 {
			return s != nil || !found
		}
		from = attachedRow(head, id, s.End)
	}
}

func (g *Guard) allowsAllLeases(rows procedure.Rows, head []byte) (allowed bool) {
	allowed = true
	from, to := AttachmentRows(head)
	rows.Scan(from, to, 0, func(attachment, _ []byte) bool {
		_, key := CutAttachment(head, attachment)
		allowed = g.spanOf(key) != nil
		return allowed
	})
	return allowed
}

// AuthDigest returns the current Guard.Digest from the response to a status query.
func AuthDigest(status *pb.StatusResponse) int64 { return int64(status.RaftIndex) }
