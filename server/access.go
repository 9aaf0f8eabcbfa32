package server

import (
	"fmt"

	"google.golang.org/protobuf/proto"

	"github.com/flotilla-kv/flotilla/internal/access"
	"github.com/flotilla-kv/flotilla/internal/version"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// accessRecord is the node-local record that holds the latest known access list.
const accessRecord = "access"

// loadAccess enforces the access list that the node had when it stopped.
func (n *node) loadAccess() error {
	data, err := n.store.State().GetLocal(accessRecord)
	if err != nil {
		return fmt.Errorf("read the access list: %w", err)
	}
	l := &metapb.AccessList{}
	if err := proto.Unmarshal(data, l); err != nil {
		return fmt.Errorf("decode the access list: %w", err)
	}
	if len(data) > 0 {
		n.s.auth.Guard.Install(l)
	}
	return nil
}

// ApplyAccess implements admin.Node.
func (n *node) ApplyAccess(l *metapb.AccessList) {
	// While a cluster enables TLS, a driver without certificates still reports that it has no list.
	if n.store.Identity().Allows(version.ClosedAccess) {
		n.s.auth.Guard.Close()
	}
	if l == nil || !n.s.auth.Guard.Install(l) {
		return
	}
	data, err := proto.Marshal(l)
	if err == nil && l.GetVersion() > 0 {
		err = saveLocal(n.store, accessRecord, data)
	}
	if err != nil {
		n.cfg.Logger.Warn("cannot save the access list", "error", err)
	}
}

// defaultAccess implements placement.Config.DefaultAccess. If this node has a list, then range 1
// has lost it in a recovery, and starting over would give root a permission that it may have lost.
func (n *node) defaultAccess(at version.Cluster) *metapb.AccessList {
	if l := n.s.auth.Guard.List(); l.GetVersion() > 0 {
		return l
	}
	if n.s.auth.Identity == nil || at < version.ClosedAccess {
		return nil
	}
	return access.First()
}

// accessChanged reports whether the access list differs from that of a new cluster.
func (s *Server) accessChanged() bool {
	l := s.auth.Guard.List()
	return l.GetVersion() > 0 && !access.IsFirst(l)
}
