package access

import (
	"cmp"
	"crypto/sha256"
	"maps"
	"slices"
	"strings"
	"sync"
	"sync/atomic"

	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// RolePrefix distinguishes role names from user names in an access list.
const RolePrefix = "role:"

// Hash is the SHA-256 hash of a token. The cluster stores only the hash, never the token.
type Hash [sha256.Size]byte

// TokenID identifies a token without revealing its full hash: it is the first half of the hash.
type TokenID [sha256.Size / 2]byte

// Guard holds the access list that is in effect on a node. It is safe for concurrent use.
type Guard struct {
	current atomic.Pointer[index] // nil until the node knows whether a list exists
	first   atomic.Pointer[index] // applies in place of a missing list; see Close

	mu       sync.Mutex
	watchers map[uint64]func()
	count    uint64
	seen     map[string]bool // see OpenUsers
}

// index is an access list compiled for lookups.
type index struct {
	list    *metapb.AccessList
	version uint64
	users   map[string]*Set // nil if no list exists
	tokens  map[Hash]token
	hashes  map[TokenID]Hash
}

type token struct {
	user    string
	expires int64 // wall clock, milliseconds
}

// Install puts a list into effect if it is newer than the current one, and reports whether it did.
func (g *Guard) Install(l *metapb.AccessList) bool {
	g.mu.Lock()
	if old := g.current.Load(); old != nil && old.version >= l.GetVersion() {
		g.mu.Unlock()
		return false
	}
	g.current.Store(newIndex(l))
	g.mu.Unlock()
	g.notify()
	return true
}

// Close makes the guard enforce First while no list exists.
func (g *Guard) Close() {
	if g.first.Load() == nil {
		g.first.Store(newIndex(First()))
		g.notify()
	}
}

func (g *Guard) notify() {
	g.mu.Lock()
	notified := slices.Collect(maps.Values(g.watchers))
	g.mu.Unlock()
	for _, f := range notified {
		f()
	}
}

// List returns the list in effect, or nil if it is unknown. The caller must not modify it.
func (g *Guard) List() *metapb.AccessList {
	if b := g.current.Load(); b != nil {
		return b.list
	}
	return nil
}

// OpenUsers returns, in order, up to maxEntries users who have called while there was no list.
func (g *Guard) OpenUsers() []string {
	g.mu.Lock()
	defer g.mu.Unlock()
	return slices.Sorted(maps.Keys(g.seen))
}

func (g *Guard) noteUser(name string) {
	if version, _ := g.Version(); version > 0 {
		return
	}
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.seen == nil {
		g.seen = map[string]bool{}
	}
	if len(g.seen) < maxEntries {
		g.seen[name] = true
	}
}

// Version returns the version of the list in effect. known is false until a list has been
// installed.
func (g *Guard) Version() (version uint64, known bool) {
	if b := g.current.Load(); b != nil {
		return b.version, true
	}
	return 0, false
}

// Watch calls f after each change until stop is called. f must not block.
func (g *Guard) Watch(f func()) (stop func()) {
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.watchers == nil {
		g.watchers = make(map[uint64]func())
	}
	g.count++
	id := g.count
	g.watchers[id] = f
	return func() {
		g.mu.Lock()
		defer g.mu.Unlock()
		delete(g.watchers, id)
	}
}

// Of returns a user's permissions.
func (g *Guard) Of(user string) *Set {
	b := g.current.Load()
	if b != nil && b.users == nil {
		b = cmp.Or(g.first.Load(), b)
	}
	switch {
	case b == nil:
		return &Set{name: user, unknown: true}
	case b.users == nil && user != unnamed: // such certificates are meant to require a login
		return nil
	case b.users[user] != nil:
		return b.users[user]
	}
	return &Set{name: user}
}

// Owner returns the user that a token belongs to. ok is false if the token is unknown or has
// expired.
func (g *Guard) Owner(h Hash, wall int64) (user string, ok bool) {
	b := g.current.Load()
	if b == nil {
		return "", false
	}
	t, ok := b.tokens[h]
	return t.user, ok && wall < t.expires
}

// TokenHash returns the hash of the token with this ID, even if the token has expired.
func (g *Guard) TokenHash(id TokenID) (h Hash, ok bool) {
	if b := g.current.Load(); b != nil {
		h, ok = b.hashes[id]
	}
	return h, ok
}

func newIndex(l *metapb.AccessList) *index {
	b := &index{list: l, version: l.GetVersion(), tokens: make(map[Hash]token)}
	if l.GetVersion() == 0 {
		return b
	}
	b.users, b.hashes = make(map[string]*Set), make(map[TokenID]Hash)
	roles := make(map[string]*metapb.AccessEntry)
	for _, e := range l.GetEntries() {
		if strings.HasPrefix(e.GetName(), RolePrefix) {
			roles[e.GetName()] = e
		}
	}
	for _, e := range l.GetEntries() {
		if strings.HasPrefix(e.GetName(), RolePrefix) {
			continue
		}
		set := compile(e.GetName(), grantsOf(e, roles))
		set.keyspaces = keyspacesOf(e, roles)
		b.users[e.GetName()] = set
		for _, t := range e.GetTokens() {
			b.tokens[Hash(t.GetHash())] = token{e.GetName(), t.GetExpiresMillis()}
			b.hashes[TokenID(t.GetHash())] = Hash(t.GetHash())
		}
	}
	return b
}

// grantsOf returns a user's grants, including those of the user's roles.
func grantsOf(
	e *metapb.AccessEntry, roles map[string]*metapb.AccessEntry,
) []*metapb.AccessGrant {
	grants := slices.Clone(e.GetGrants())
	for _, role := range e.GetRoles() {
		grants = append(grants, roles[RolePrefix+role].GetGrants()...)
	}
	return grants
}

// Caller is an authenticated user. A nil Caller is unrestricted.
type Caller struct {
	guard *Guard
	name  string
	token *Hash // nil if authenticated by certificate
	wall  func() int64
}

// Caller returns the caller for a user name. token is nil for a user authenticated by certificate.
func (g *Guard) Caller(name string, token *Hash, wall func() int64) *Caller {
	if token == nil {
		g.noteUser(name)
	}
	return &Caller{guard: g, name: name, token: token, wall: wall}
}

// Name returns the user name, or "" for a nil Caller.
func (c *Caller) Name() string {
	if c == nil {
		return ""
	}
	return c.name
}

// Permissions returns the caller's current permissions.
func (c *Caller) Permissions() *Set {
	if c == nil {
		return nil
	}
	if !c.Valid() {
		return &Set{name: c.name, tokenInvalid: true}
	}
	return c.guard.Of(c.name)
}

// Anonymous reports whether the caller's certificate has no name, and the cluster is open. Such a
// caller has no permissions in the cluster, but etcd would serve them.
func (c *Caller) Anonymous() bool { return c.Name() == unnamed && c.guard.Of("") == nil }

// Valid reports whether the caller's token, if any, is still valid.
func (c *Caller) Valid() bool {
	if c == nil || c.token == nil {
		return true
	}
	owner, ok := c.guard.Owner(*c.token, c.wall())
	return ok && owner == c.name
}

// Watch calls f whenever the permissions may have changed, until stop is called.
func (c *Caller) Watch(f func()) (stop func()) {
	if c == nil {
		return func() {}
	}
	return c.guard.Watch(f)
}
