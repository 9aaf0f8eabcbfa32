package server

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/flotilla-kv/flotilla/internal/ctxtime"
	"github.com/flotilla-kv/flotilla/proto/metapb"
	"github.com/flotilla-kv/flotilla/server/internal/alarm"
	"github.com/flotilla-kv/flotilla/server/repair"
	"github.com/flotilla-kv/flotilla/store"
)

// This file connects a node to package repair, which describes the protocol.

const (
	repairAlarm = "repair_waiting"
	// recheckCorruption is the pause after a check of the faults has found no corruption. The check
	// may read whole tables from a failing disk.
	recheckCorruption = time.Minute
)

// repairApproved is returned by Run after a node with a corrupt store has drained for its repair.
type repairApproved struct{ cause string }

func (e repairApproved) Error() string { return "stopped to repair the store: " + e.cause }

// Serve runs a node until ctx is done or the node fails. It starts the node again after a
// self-repair, and whenever Run returns ErrStartAgain.
func Serve(ctx context.Context, cfg Config) error {
	cfg = cfg.WithDefaults()
	if err := checkUpgrade(ctx, cfg); ctx.Err() != nil {
		return nil // stopped while waiting
	} else if err != nil {
		return err
	}
	for {
		s, err := New(cfg)
		if err == nil {
			err = s.Run(ctx)
		}
		approved, canServe := errors.AsType[repairApproved](err)
		cause := approved.cause
		if canServe {
			err = ErrStartAgain // unless the repair is granted, the node resumes with its store
		} else if cfg.AutoRepair {
			cause = damageBehind(cfg, s, err)
		}
		if cause != "" && ctx.Err() == nil {
			err = repairStore(ctx, cfg, cause, canServe, err)
		}
		if !errors.Is(err, ErrStartAgain) {
			return err
		}
		if ctx.Err() != nil {
			return nil
		}
	}
}

// damageBehind returns the damage that has ended a run with err, or "" if a repair is no remedy. s
// is nil if the node did not start.
func damageBehind(cfg Config, s *Server, err error) (cause string) {
	if errors.Is(err, store.ErrDiskRollback) {
		return ""
	}
	if cause, ok := store.Corrupt(err); ok {
		return cause
	}
	if errors.Is(err, ErrDiverged) {
		return ErrDiverged.Error()
	}
	decommissioned := errors.Is(err, ErrDecommissioned)
	if s != nil && s.node.Load() != nil {
		decommissioned = decommissioned || s.node.Load().isDecommissioned()
	}
	if !decommissioned {
		return ""
	}
	// The node may have missed the reply to its own request.
	if r, err := repair.Load(cfg.directory()); err == nil && r.Asked() {
		return r.Cause
	}
	return ""
}

func (c Config) directory() store.Directory {
	return store.Directory{FS: cmp.Or(c.Machine.Disk, vfs.Default), Path: c.Data}
}

// StoredBytes returns the size of the store in the data directory, or 0 if there is none.
func (c Config) StoredBytes() int64 { return c.directory().Size() }

func (s *Server) newRepairAttempt(cause string) (*repair.Attempt, error) {
	return repair.NewAttempt(repair.Config{
		Dir: s.cfg.directory(), Address: s.advertise, Join: s.otherSeeds(),
		Cluster: s.cfg.Cluster, Node: s.cfg.Node, ReserveBytes: s.cfg.ReserveBytes,
		Newest: s.cfg.Newest, Dial: s.auth.Dial, Now: time.Now, Sleep: sleep,
		StoreKeyID: s.cfg.StoreKeys.ID(),
	}, cause)
}

// repairStore repairs a closed store. It returns ErrStartAgain once the files are set aside, nil if
// ctx ends first, and the error otherwise if the repair does not take place.
func repairStore(
	ctx context.Context, cfg Config, cause string, canServe bool, otherwise error,
) error {
	s, err := openPorts(cfg)
	if err != nil {
		return otherwise
	}
	defer func() {
		s.closePorts()
		_ = s.auth.Close() // only denied calls were audited
	}()
	attempt, err := s.newRepairAttempt(cause)
	if errors.Is(err, repair.ErrAlone) {
		return otherwise
	}
	if err != nil {
		err = fmt.Errorf("%w: %w", repair.ErrRefused, err)
	} else {
		cfg.Logger.Error("the store is damaged; asking the cluster to replace this node", "error", cause)
		err = s.awaitRepair(ctx, attempt, cause, canServe)
	}
	switch {
	case err == nil:
		cfg.Logger.Warn("set the damaged store aside; rejoining as a new node",
			"replaces", attempt.Members().Node, "damaged", attempt.SetAside())
		return ErrStartAgain
	case ctx.Err() != nil:
		return nil
	case errors.Is(err, repair.ErrRefused):
		cfg.Logger.Warn("not repairing the damaged store", "reason", err)
		return otherwise
	}
	return store.Explain(err)
}

// resumeRepair continues an interrupted repair, and adapts the flags, which still describe the
// replaced node.
func (s *Server) resumeRepair() (err error) {
	s.repair, err = repair.Resume(s.cfg.directory(), s.cfg.StoreKeys)
	if errors.Is(err, repair.ErrBadRecord) {
		s.cfg.Logger.Warn("ignoring --init, because a repair may be unfinished", "error", err)
		s.cfg.Init = false
		return nil
	}
	if slices.Contains(s.repair.Replaced, s.cfg.Node) {
		s.cfg.Node = 0
	}
	if s.repair.MustJoin() {
		s.cfg.Init, s.cfg.Cluster = false, s.repair.Cluster
		s.cfg.Join = slices.Concat(s.repair.Peers, s.cfg.Join)
	}
	return err
}

// saveMembers keeps the node's identity and peers readable without the store. A failure only makes
// a later repair depend on --join.
func (s *Server) saveMembers(members []*metapb.NodeDescriptor) {
	self := s.store.Identity().Record()
	var peers []string
	for _, m := range members {
		if m.GetNodeId() != uint64(self.Node) && m.GetAddress() != "" {
			peers = append(peers, m.GetAddress())
		}
	}
	if err := repair.SaveMembers(s.cfg.directory(), self, peers); err != nil {
		s.cfg.Logger.Warn("cannot save the addresses of the other nodes", "error", err)
	}
}

// requestRepair asks for a repair while the store is corrupt. The node keeps serving until the
// driver considers the repair safe.
func (n *node) requestRepair(ctx context.Context) error {
	if !n.cfg.AutoRepair {
		return nil
	}
	var cause, obstacle string
	var checked time.Time
	for ; ctx.Err() == nil; ctxtime.Sleep(ctx, repair.AskEvery) {
		if len(n.store.Faults()) == 0 {
			cause, checked = "", time.Time{}
		} else if cause == "" && time.Since(checked) > recheckCorruption {
			cause, checked = n.store.Corruption(), time.Now()
		}
		if cause == "" || !n.ready.Load() {
			n.s.alarms.Clear(repairAlarm)
			continue
		}
		before := obstacle
		switch attempt, err := n.s.newRepairAttempt(cause); {
		case errors.Is(err, repair.ErrAlone):
			continue
		case err != nil:
			obstacle = err.Error()
		default:
			obstacle = attempt.Check(ctx)
		}
		if obstacle == "" {
			// The wait may have been long, so make sure that the damage is still there.
			if cause, checked = n.store.Corruption(), time.Now(); cause != "" {
				n.repairCause = cause
				close(n.repairing)
				return nil
			}
		} else if ctx.Err() == nil {
			a := alarm.Alarm{Text: "is waiting to repair itself: " + obstacle, Severity: alarm.Problem}
			if n.s.alarms.Raise(repairAlarm, a) || obstacle != before {
				n.cfg.Logger.Warn("waiting to repair the damaged store", "reason", obstacle)
			}
		}
	}
	return nil
}

// scrub reads the store's files back from the disk, slowly.
func (n *node) scrub(ctx context.Context) error {
	s := repair.Scrubber{
		Store: n.store, Period: n.cfg.ScrubEvery, Logger: n.cfg.Logger,
		Save: func(data []byte) error { return saveLocal(n.store, repair.ScrubRecord, data) },
	}
	return s.Run(ctx)
}
