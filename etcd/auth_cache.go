package etcd

import (
	"context"
	"fmt"
	"sync"
	"sync/atomic"

	"go.etcd.io/etcd/api/v3/authpb"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"golang.org/x/sync/singleflight"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/flotilla-kv/flotilla/etcd/keyspace"
	"github.com/flotilla-kv/flotilla/etcd/rbac"
	"github.com/flotilla-kv/flotilla/internal/access"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// This file caches the users and roles of the keyspaces that have authentication enabled. Entries
// are never invalidated. The leader rejects a request that a stale one has allowed (see
// keyspace.Guard), and a denial is confirmed against the current state.

const (
	// maxAuthCacheBytes bounds the encoded states that a port caches. Random ones are evicted.
	maxAuthCacheBytes = 8 * rbac.MaxBytes
	// authViewOverhead is added to the size of each state, so that small ones are bounded too.
	authViewOverhead = 512
	// compiledFactor bounds the compiled permissions of a state, relative to its size. Many users
	// may share a large role. Those beyond the bound are compiled for each request.
	compiledFactor = 16
)

// authView is an immutable state with authentication enabled. A nil view means that it is disabled.
type authView struct {
	*rbac.State
	keyspace string
	digest   int64
	size     int

	// outdated is a hint that this port has changed the users or roles since.
	outdated atomic.Bool

	compiled      sync.Map // *authpb.User to *access.Set
	compiledBytes atomic.Int64
}

// newAuthView returns the view of a state whose encoding has the given size.
func newAuthView(head []byte, state *rbac.State, size int) *authView {
	if !state.Enabled {
		return nil
	}
	return &authView{
		State: state, keyspace: keyspaceName(head), digest: state.Digest(),
		size: size + authViewOverhead,
	}
}

// guardDigest returns the value for keyspace.Guard.Digest.
func (v *authView) guardDigest() int64 {
	if v == nil {
		return 0
	}
	return v.digest
}

// user returns a user, or nil if it does not exist or authentication is disabled.
func (v *authView) user(name string) *authpb.User {
	if v == nil {
		return nil
	}
	return v.User(name)
}

// permissions merges the roles of a user, who may be nil.
func (v *authView) permissions(u *authpb.User) *access.Set {
	if perms, ok := v.compiled.Load(u); ok {
		return perms.(*access.Set)
	}
	var grants []access.KeyRange
	size := 0
	for _, role := range u.GetRoles() {
		for _, p := range v.Role(role).GetKeyPermission() {
			g := access.KeyRange{Key: p.Key, End: p.RangeEnd}
			switch p.PermType {
			case authpb.Permission_READ:
				g.Permissions = access.Read
			case authpb.Permission_WRITE:
				g.Permissions = access.Write
			case authpb.Permission_READWRITE:
				g.Permissions = access.Read | access.Write
			}
			grants, size = append(grants, g), size+len(p.Key)+len(p.RangeEnd)+len(v.keyspace)
		}
	}
	perms := access.KeyspaceUser(string(u.GetName()), v.keyspace, rbac.IsRoot(u), grants)
	if v.compiledBytes.Add(int64(size)) <= compiledFactor*int64(v.size) {
		v.compiled.Store(u, perms)
	} else {
		v.compiledBytes.Add(-int64(size))
	}
	return perms
}

// authCache holds views by the heads of their keyspaces.
type authCache struct {
	loads singleflight.Group
	bytes atomic.Int64 // 0 if the cache is empty; written under mu

	mu    sync.RWMutex
	views map[string]*authView
}

func (c *authCache) get(head []byte) *authView {
	if c.bytes.Load() == 0 {
		return nil
	}
	c.mu.RLock()
	defer c.mu.RUnlock()
	return c.views[string(head)]
}

// set replaces the view of a keyspace. v may be nil.
func (c *authCache) set(head []byte, v *authView) {
	c.mu.Lock()
	defer c.mu.Unlock()
	drop := func(key string) {
		if old := c.views[key]; old != nil {
			c.bytes.Add(-int64(old.size))
			delete(c.views, key)
		}
	}
	if drop(string(head)); v == nil {
		return
	}
	for key := range c.views {
		if c.bytes.Load()+int64(v.size) <= maxAuthCacheBytes {
			break
		}
		drop(key)
	}
	if c.views == nil {
		c.views = map[string]*authView{}
	}
	c.views[string(head)] = v
	c.bytes.Add(int64(v.size))
}

// currentAuth returns the current view of a keyspace, and its status, or the replica's if the
// context prefers that. It does not create the keyspace, because the caller may be unauthenticated.
func (s *Server) currentAuth(
	ctx context.Context, head []byte,
) (*authView, *pb.StatusResponse, error) {
	now := &pb.StatusResponse{}
	resp, err := s.send(ctx, head, statusQuery(head))
	switch {
	case err != nil:
		return nil, nil, err
	case resp.Code == kv.CodeNotFound:
		now.Header = &pb.ResponseHeader{Revision: 1}
	case resp.Code != kv.CodeOK:
		return nil, nil, toEtcdError(resp)
	default:
		if err := keyspace.DecodeResponse(resp.Value, now); err != nil {
			return nil, nil, err
		}
	}
	v, err := s.authAt(ctx, head, now)
	return v, now, err
}

func statusQuery(head []byte) *kv.Request {
	return &kv.Request{
		Verb: kv.VerbAsk, Key: head, Value: keyspace.Encode(&pb.StatusRequest{}),
		Limit: kv.ShortQuery,
	}
}

// authAt returns a view that is at least as new as the response to a status query.
func (s *Server) authAt(
	ctx context.Context, head []byte, now *pb.StatusResponse,
) (*authView, error) {
	digest := keyspace.AuthDigest(now)
	if v := s.auth.get(head); v.guardDigest() == digest {
		return v, nil
	}
	if digest == 0 {
		s.auth.set(head, nil)
		return nil, nil
	}
	own := false
	load := func() (any, error) {
		own = true
		// The replica's state is the right one if it has the same digest.
		if v, err := s.loadAuth(replicaFirst(ctx), head); err != nil || v.guardDigest() == digest {
			return v, err
		}
		return s.loadAuth(leaderFirst(ctx), head)
	}
	// A shared load began after its own caller had seen this digest, so it is new enough. A read
	// without a leader need not be, and must not wait for one either.
	flight := fmt.Sprint(string(head), digest, localReadOf(ctx)&^localFirst)
	v, err, _ := s.auth.loads.Do(flight, load)
	if err != nil && !own { // the other caller may have been cancelled
		v, err = load()
	}
	return v.(*authView), err
}

func (s *Server) loadAuth(ctx context.Context, head []byte) (v *authView, err error) {
	// This must not wait behind other reads, since keep-alives may depend on it. The cache makes it
	// rare.
	state, size, err := s.readAuth(ctx, head, kv.ShortQuery)
	if err != nil {
		return nil, err
	}
	v = newAuthView(head, state, size)
	s.auth.set(head, v)
	return v, nil
}

// readAuth reads the users and roles of a keyspace, and returns their encoded size. limit is
// kv.ShortQuery, or 0 to be scheduled like a scan.
func (s *Server) readAuth(
	ctx context.Context, head []byte, limit uint32,
) (*rbac.State, int, error) {
	response := &wrapperspb.BytesValue{}
	r := &kv.Request{Verb: kv.VerbAsk, Key: head, Value: keyspace.AuthQuery(), Limit: limit}
	err := s.do(ctx, r, response)
	state, err := rbac.DecodeQuery(response.Value, err)
	return state, len(response.Value), err
}

func keyspaceName(head []byte) string { return string(head[1 : len(head)-1]) }
