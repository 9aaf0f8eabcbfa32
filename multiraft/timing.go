package multiraft

import (
	"time"

	"go.etcd.io/raft/v3/raftpb"

	"github.com/flotilla-kv/flotilla/internal/ids"
)

// LogObserver is an optional interface of a StateMachine that times its proposals. The methods are
// called on the worker while the replica leads, and only if Config.Now is set.
type LogObserver interface {
	// Appended reports that the entries proposed so far, up to last, are being written.
	Appended(last ids.Index)
	// Synced reports when the entries up to last became durable on this node.
	Synced(last ids.Index, at time.Duration)
}

// Now reads Config.Now, or returns 0 if it is not set. It is safe for concurrent use.
func (h *Host) Now() time.Duration {
	if h.cfg.Now == nil {
		return 0
	}
	return h.cfg.Now()
}

// ApplyBegan returns when the worker began to apply the current batch of committed entries. It must
// be called on the worker.
func (g *Group) ApplyBegan() time.Duration { return g.worker.applyBegan }

func (g *Group) logObserver() LogObserver {
	if !g.status.IsLeader || g.host.cfg.Now == nil {
		return nil
	}
	o, _ := g.cfg.Machine.(LogObserver)
	return o
}

// observeSynced reports a leader's acknowledgement of its own entries.
func (g *Group) observeSynced(m *raftpb.Message) {
	if o := g.logObserver(); o != nil && m.GetType() == raftpb.MsgAppResp {
		o.Synced(ids.Index(m.GetIndex()), g.worker.syncEnded)
	}
}
