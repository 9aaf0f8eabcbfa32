package multiraft

import (
	"errors"
	"fmt"

	"go.etcd.io/raft/v3"
	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/proto"
)

// Propose proposes payloads as entries in one MsgProp, in the term that the StateMachine knows.
// Raft takes ownership of the payloads. If it returns ErrNotLeader, ErrDropped or ErrStopped,
// nothing was proposed.
func (g *Group) Propose(payloads [][]byte) error {
	if len(payloads) == 0 {
		return nil
	}
	if err := g.mayPropose(); err != nil {
		return err
	}
	entries := make([]*raftpb.Entry, len(payloads))
	for i, p := range payloads {
		entries[i] = &raftpb.Entry{Data: p}
	}
	return g.propose(entries)
}

// mayPropose returns nil if this replica is leader in the published term. Messages stepped since
// then may have ended that term, or even started another in which this replica is leader again. A
// write evaluated in the old term must not enter the log in the new one.
func (g *Group) mayPropose() error {
	switch {
	case !g.live() || g.stopped.Load() || g.host.stopped.Load():
		return ErrStopped
	case !g.status.IsLeader || !g.leadsPublishedTerm():
		return ErrNotLeader
	case g.worker.refuseAppends:
		g.worker.metrics.proposalsDropped.Add(1)
		return ErrDropped
	}
	return nil
}

// leadsPublishedTerm reports whether the RawNode is still leader in the published term.
func (g *Group) leadsPublishedTerm() bool {
	st := g.rn.BasicStatus()
	return st.RaftState == raft.StateLeader && st.HardState.GetTerm() == uint64(g.status.Term)
}

func (g *Group) propose(entries []*raftpb.Entry) error {
	err := g.rn.Step(&raftpb.Message{
		Type:    raftpb.MsgProp.Enum(),
		From:    new(uint64(g.cfg.Replica)),
		Entries: entries,
	})
	g.wake()
	g.worker.queue(g)
	switch {
	case err == nil:
		g.worker.metrics.proposals.Add(1)
		g.worker.metrics.entriesProposed.Add(uint64(len(entries)))
		return nil
	case errors.Is(err, raft.ErrProposalDropped):
		g.worker.metrics.proposalsDropped.Add(1)
		return ErrDropped
	}
	return fmt.Errorf("propose to range %d: %w", g.cfg.Range, err)
}

// ProposeConfChange proposes a configuration change, whose context is stored in the entry. It
// returns the same errors as Propose. It also returns ErrDropped if Raft refuses the change,
// because another one is not applied yet or because the configuration is joint and the change does
// not leave it. Raft then appends a harmless empty entry instead.
func (g *Group) ProposeConfChange(cc *raftpb.ConfChangeV2) error {
	if err := g.mayPropose(); err != nil {
		return err
	}
	data, err := proto.Marshal(cc)
	if err != nil {
		return fmt.Errorf("encode configuration change of range %d: %w", g.cfg.Range, err)
	}
	entries := []*raftpb.Entry{{Type: raftpb.EntryConfChangeV2.Enum(), Data: data}}
	if err := g.propose(entries); err != nil {
		return err
	}
	if entries[0].GetType() != raftpb.EntryConfChangeV2 {
		g.host.cfg.Logger.Debug("raft replaced a configuration change with an empty entry",
			"range", g.cfg.Range, "term", g.status.Term, "index", g.applied)
		return fmt.Errorf("configuration change of range %d refused by raft: %w",
			g.cfg.Range, ErrDropped)
	}
	return nil
}

// ApplyConfChange applies a configuration change and returns the new configuration, which is owned
// by Raft. Call it from Apply. To reject a change and keep the current configuration, the
// StateMachine passes nil, or an empty change with no context. (A change that leaves a joint
// configuration is also empty, but always has a context.)
func (g *Group) ApplyConfChange(cc *raftpb.ConfChangeV2) *raftpb.ConfState {
	if !g.live() {
		return g.conf
	}
	if cc == nil || cc.LeaveJoint() &&
		(len(cc.GetContext()) == 0 || len(g.conf.VotersOutgoing) == 0) {
		return g.conf
	}
	g.conf = g.rn.ApplyConfChange(cc)
	g.log.SetConfState(g.conf)
	g.markRoles()
	g.worker.queue(g)
	return g.conf
}
