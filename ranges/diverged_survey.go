package ranges

import (
	"bytes"
	"fmt"
	"slices"
	"sync/atomic"
	"time"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/store"
)

// Survey describes up to limit replicas for the recovery planner, in key order, beginning with the
// one that holds start or follows it. done gets the key at which to continue, or nil. It is called
// once, on any goroutine.
func (t *Table) Survey(
	start, end []byte, limit int, done func(list []*adminpb.SurveyedReplica, next []byte),
) {
	replicas, entries, next := t.pageWithin(start, end, limit, func(*state) bool { return true })
	list := make([]*adminpb.SurveyedReplica, len(replicas)+len(entries))
	if len(list) == 0 {
		done(nil, nil)
		return
	}
	var finished atomic.Int64
	found := func(i int, r *adminpb.SurveyedReplica) {
		if list[i] = r; finished.Add(1) < int64(len(list)) {
			return
		}
		slices.SortStableFunc(list, func(a, b *adminpb.SurveyedReplica) int {
			x, y := a.Copy.Range.Descriptor_, b.Copy.Range.Descriptor_
			return bytes.Compare(x.GetStart(), y.GetStart())
		})
		done(list, next)
	}
	for i, r := range replicas {
		r.onWorker(func() { found(len(entries)+i, r.survey()) })
	}
	t.surveyDormant(entries, found)
}

// surveyState describes a replica, apart from its leader and its log.
func (r *Replica) surveyState(s *state) *adminpb.SurveyedReplica {
	t := r.table
	return &adminpb.SurveyedReplica{Closed: uint64(s.closed), Copy: &adminpb.RangeCopy{
		NodeId: uint64(t.cfg.Node), Serves: s.leads(), Contest: t.diverged.get(r.id),
		Range: &adminpb.RangeInfo{Descriptor_: s.desc}, Mode: s.mode,
		Replica: &adminpb.ReplicaInfo{
			ReplicaId: uint64(r.self), Term: uint64(s.lead.term), Applied: uint64(s.applied),
		},
	}}
}

// survey must run on the Raft worker, unless the replica is destroyed.
func (r *Replica) survey() *adminpb.SurveyedReplica {
	t, s := r.table, r.state.Load()
	found := r.surveyState(s)
	c := found.Copy
	switch {
	case s.destroyed:
		c.Error = "it has been stopped"
	case s.lead.leader != 0 && !s.lead.halted:
		if c.Range.LeaderNode = uint64(s.leaderNode()); c.Range.LeaderNode == 0 {
			c.Error = "it follows a leader that is not in its descriptor"
		}
	default:
		_, with, err := t.unappliedWrites(r.id, s)
		if err != nil {
			c.Error = fmt.Sprintf("its log is unreadable: %v", err)
			break
		}
		found.LastIndex, found.LastTerm = uint64(with.applied), uint64(with.term)
		c.Mode = with.mode
	}
	return found
}

// DiskFaults describes the store's active disk errors. Any replica may be affected by them.
func (t *Table) DiskFaults() (causes []string) {
	for _, f := range t.cfg.Store.Faults() {
		causes = append(causes, f.Cause)
	}
	return causes
}

// GCWindow returns how long the node keeps old versions.
func (t *Table) GCWindow() time.Duration { return t.cfg.GCWindow }

// recoveryRecord names the node-local record that holds the last recovery plan.
const recoveryRecord = "recovery"

// RecoveryPlan returns what SaveRecoveryPlan stored, or nil.
func (t *Table) RecoveryPlan() ([]byte, error) {
	return t.cfg.Store.State().GetLocal(recoveryRecord)
}

// SaveRecoveryPlan stores an encoded plan, and waits for the sync.
func (t *Table) SaveRecoveryPlan(plan []byte) error {
	return t.syncStore(func(b *store.Batch) error {
		return t.cfg.Store.State().PutLocal(b, recoveryRecord, plan)
	})
}

// HoldForRecovery holds back garbage collection at ts like a backup, but without a time limit. An
// unfinished recovery needs the tombstones of later deletions, or its write-back would undo them. 0
// ends the hold.
func (t *Table) HoldForRecovery(ts hlc.Timestamp) { t.diverged.hold.Store(uint64(ts)) }

// RecoveryHold returns the timestamp that HoldForRecovery has set.
func (t *Table) RecoveryHold() hlc.Timestamp { return hlc.Timestamp(t.diverged.hold.Load()) }
