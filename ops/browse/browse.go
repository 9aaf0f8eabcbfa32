// Package browse lists, reads and edits native keys and etcd keyspaces through one interface, for
// interactive tools. Every call acts with the client's own permissions, and does a bounded amount
// of work however many keys there are.
//
// A version is a timestamp for a native key, and a revision in a keyspace.
package browse

import (
	"bytes"
	"context"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/internal/access"
	"github.com/flotilla-kv/flotilla/ops"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

const (
	permissionsLifetime = 10 * time.Second
	// driverTimeout bounds the wait for the placement driver, which is down without a quorum.
	driverTimeout = 700 * time.Millisecond
)

// Browser opens stores. It is safe for concurrent use.
type Browser struct {
	c *client.Client

	mu      sync.Mutex
	perms   *Permissions // nil until the driver has responded
	checked time.Time
}

// New returns a Browser that uses c.
func New(c *client.Client) *Browser { return &Browser{c: c} }

// Permissions describes what the caller may do. It only guides requests; nodes enforce the rules.
type Permissions struct {
	Admin     bool
	Prefixes  [][]byte // of native keys; sorted, and none contains another
	Keyspaces []string // sorted; unused for an administrator
	writable  [][]byte // prefixes of native keys; unused for an administrator
}

// Permissions returns the caller's permissions. While the placement driver is unavailable it
// returns the last known ones, or else an administrator's.
func (b *Browser) Permissions(ctx context.Context) Permissions {
	b.mu.Lock()
	defer b.mu.Unlock()
	if time.Since(b.checked) > permissionsLifetime {
		// Other callers use the result, so this one's cancellation must not affect it.
		timeout := ops.Extend(b.c, driverTimeout)
		ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), timeout)
		defer cancel()
		_ = b.c.Admin(ctx, func(ctx context.Context, a adminpb.AdminClient) error {
			reply, err := a.(adminpb.AccessClient).ShowAccess(ctx, &adminpb.ShowAccessRequest{})
			if err == nil {
				b.perms = new(permissionsOf(reply))
			}
			return err
		})
		b.checked = time.Now()
	}
	if b.perms == nil {
		return unrestricted()
	}
	return *b.perms
}

func unrestricted() Permissions { return Permissions{Admin: true, Prefixes: [][]byte{nil}} }

// permissionsOf relies on access.Redact: a restricted user sees only their entry and their roles.
func permissionsOf(reply *adminpb.ShowAccessReply) (p Permissions) {
	const readable = uint32(access.Read | access.Admin)
	p.Admin = reply.GetList().GetVersion() == 0
	for _, e := range reply.GetList().GetEntries() {
		if e.GetName() != reply.GetCaller() && !strings.HasPrefix(e.GetName(), access.RolePrefix) {
			p.Admin = true
		}
		for _, g := range e.GetGrants() {
			p.Admin = p.Admin || len(g.GetPrefix()) == 0 && g.GetRights()&uint32(access.Admin) != 0
			if g.GetRights()&readable != 0 {
				p.Prefixes = append(p.Prefixes, g.GetPrefix())
			}
			if g.GetRights()&uint32(access.Write|access.Admin) != 0 {
				p.writable = append(p.writable, g.GetPrefix())
			}
		}
		for _, g := range e.GetKeyspaces() {
			if g.GetRights()&readable != 0 {
				p.Keyspaces = append(p.Keyspaces, g.GetKeyspace())
			}
		}
	}
	if p.Admin {
		return unrestricted()
	}
	slices.Sort(p.Keyspaces)
	slices.SortFunc(p.Prefixes, bytes.Compare)
	var outer [][]byte
	for _, prefix := range p.Prefixes {
		if len(outer) == 0 || !bytes.HasPrefix(prefix, outer[len(outer)-1]) {
			outer = append(outer, prefix)
		}
	}
	p.Prefixes, p.Keyspaces = outer, slices.Compact(p.Keyspaces)
	return p
}

// Entry is one version of a key.
type Entry struct {
	Key, Value []byte
	Size       int    // of the whole value
	Version    uint64 // 0 if the key has no value and the deletion is unknown
	Absent     bool   // the key does not exist, or this version deletes it
	// ReadAt, in a history, is a version at which the entry can be read. Version itself may be
	// below the GC threshold or the compaction revision.
	ReadAt uint64

	Time, Expires  time.Time // native keys only, in the cluster time
	Lease, Created int64     // keyspaces only; Created is a revision
	Attached       bool      // to a session; set only in listings
}

// Truncate returns e with at most n bytes of its value.
func (e Entry) Truncate(n int) Entry {
	if len(e.Value) > n {
		e.Value = bytes.Clone(e.Value[:n])
	}
	return e
}

// reader reads the newest data. An empty end is unbounded.
type reader interface {
	// scan returns the first keys in [start, end), or none if there are none. limit is a hint.
	scan(ctx context.Context, start, end []byte, limit int) ([]Entry, error)
	get(ctx context.Context, key []byte) (Entry, error)
}

// versioned is the part of a store that needs a leader. Reads of versions that are not kept fail
// with client.ErrTooOld.
type versioned interface {
	// now returns a version at or above the key's latest.
	now(ctx context.Context, key []byte) (uint64, error)
	getAt(ctx context.Context, key []byte, at uint64) (Entry, error)
	// lastChange returns the key's newest kept change at or below at, or an entry with Version 0.
	lastChange(ctx context.Context, key []byte, at uint64) (Entry, error)
	write(ctx context.Context, w Write) (uint64, error)
	// watch calls changed, first without entries, until ctx ends.
	watch(ctx context.Context, start, end []byte, changed func([]Entry)) error
}

// Store is the native keys or one keyspace, for the duration of one request.
type Store struct {
	reader   reader
	live     versioned // nil for stale reads
	prefixes [][]byte  // that the caller may read
	writable [][]byte  // likewise; everything in a keyspace, whose own users and roles decide
}

// ReadOnly reports whether the caller is known to lack the permission to write a key.
func (s *Store) ReadOnly(key []byte) bool {
	return !slices.ContainsFunc(s.writable, func(p []byte) bool { return bytes.HasPrefix(key, p) })
}

// Open returns a keyspace, or the native keys if keyspace is empty. A stale store needs no quorum,
// and supports only List, Keys and Get.
func (b *Browser) Open(ctx context.Context, keyspace string, stale bool) (*Store, error) {
	perms := b.Permissions(ctx)
	s := &Store{prefixes: [][]byte{nil}, writable: [][]byte{nil}}
	if keyspace == "" {
		n := &native{c: b.c, admin: perms.Admin, stale: stale}
		s.reader, s.live, s.prefixes = n, n, perms.Prefixes
		if !perms.Admin {
			s.writable = perms.writable
		}
	} else if err := kv.CheckKeyspaceName(keyspace); err != nil {
		return nil, ops.Errorf(client.ErrInvalid, "%v", err)
	} else {
		k := &etcdStore{api: direct{b.c, kv.KeyspaceHead(keyspace)}}
		if !perms.Admin {
			k.api = &etcdPort{c: b.c, keyspace: keyspace, stale: stale}
		}
		s.reader, s.live = k, k
	}
	if stale {
		s.live = nil
		if perms.Admin {
			s.reader = &replica{c: b.c, keyspace: keyspace}
		}
	}
	return s, nil
}

var (
	//lint:allow package-var a read-only error
	errEmptyKey = ops.Errorf(client.ErrInvalid, "the key is empty: enter at least one byte")
	//lint:allow package-var a read-only error
	errStale = ops.Errorf(client.ErrInvalid, "stale reads show only the newest local version: turn them off to write, follow changes or see history")
	//lint:allow package-var a read-only error
	errConflict = ops.Errorf(client.ErrConflict, "the key has changed since it was read, so nothing was written")

	// ErrUnchanged is a conflict with a key that already is as the write would leave it, as after
	// an earlier attempt whose outcome was unknown.
	//lint:allow package-var a read-only error
	ErrUnchanged = ops.Errorf(client.ErrConflict, "the key is already as requested, so nothing was written")
)
