package ranges

import (
	"errors"
	"slices"

	"google.golang.org/protobuf/proto"

	"github.com/flotilla-kv/flotilla/internal/version"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/proto/metapb"
	"github.com/flotilla-kv/flotilla/store/mvcc"
)

// withOwner returns the put that starts a session, with its user as the owner. Package kvservice
// has authenticated that user, and enforces the ownership.
func (t *Table) withOwner(req *kv.Request) *kv.Request {
	if req.User() == nil || !t.cfg.Store.Identity().Allows(version.SessionOwners) {
		return req
	}
	owner, err := proto.Marshal(&metapb.Session{Owner: string(req.User())})
	if err != nil {
		return req // an access list cannot name this user
	}
	owned := *req
	owned.Value = slices.Concat(req.Value, owner) // a later field replaces an earlier one
	return &owned
}

// SessionRow returns the last value of a session's row in this node's store, or nil. That may be
// from before its deletion, so that nobody else can revive a session before its keys are deleted.
// It is safe for concurrent use.
func (t *Table) SessionRow(id uint64) ([]byte, error) {
	key := kv.SessionKey(id)
	it, err := mvcc.NewIterator(t.cfg.Store.State().DB(), key, kv.SessionEnd(id))
	if err != nil {
		return nil, err
	}
	_, v, err := it.Newest(key)
	if err == nil && v.Tombstone {
		v, _, err = it.Get(key, v.Timestamp-1)
	}
	row := slices.Clone(v.Value)
	return row, errors.Join(err, it.Close())
}
