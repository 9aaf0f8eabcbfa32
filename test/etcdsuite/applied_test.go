package etcdsuite

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"math"
	"os"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/anishathalye/porcupine"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/tests/v3/robustness/client"
	"go.etcd.io/etcd/tests/v3/robustness/model"
	"go.etcd.io/etcd/tests/v3/robustness/report"
	"go.etcd.io/etcd/tests/v3/robustness/traffic"

	"github.com/flotilla-kv/flotilla/test/wait"
)

// etcd's model needs the list of the writes that were applied, which etcd's own test reads from the
// members' WAL files. Flotilla's log holds rows, not requests, so this file derives the list. A
// response gives the revision of an acknowledged write. A revision without such a response belongs
// to the unacknowledged write that explains its events. The model then computes the events that
// watchers should have seen from the requests alone.

// changeLog holds the events of every revision.
type changeLog struct {
	mu     sync.Mutex
	events map[int64][]*clientv3.Event
	latest int64
}

// followChanges watches all keys at every node, so that a fault does not stop the log.
func followChanges(c *cluster) *changeLog {
	l := &changeLog{events: map[int64][]*clientv3.Event{}, latest: 1}
	var running sync.WaitGroup
	ctx := c.t.Context()
	for _, url := range c.urls {
		cl := c.client(url)
		running.Go(func() {
			for ctx.Err() == nil {
				for resp := range cl.Watch(ctx, "", clientv3.WithPrefix(), clientv3.WithRev(l.last()+1)) {
					l.add(resp.Events)
				}
			}
		})
	}
	c.t.Cleanup(running.Wait)
	return l
}

func (l *changeLog) add(events []*clientv3.Event) {
	l.mu.Lock()
	defer l.mu.Unlock()
	known := l.latest
	for _, e := range events {
		if revision := e.Kv.ModRevision; revision > known {
			l.events[revision], l.latest = append(l.events[revision], e), revision
		}
	}
}

func (l *changeLog) last() int64 {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.latest
}

func (l *changeLog) await(t *testing.T, revision int64) {
	t.Helper()
	wait.For(t, fmt.Sprint("revision ", revision), func() bool { return l.last() >= revision })
}

// explains reports whether a step of the model makes exactly the changes of its revision.
func (l *changeLog) explains(before, after model.EtcdState) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	events := l.events[after.Revision]
	for _, e := range events {
		value, exists := after.GetValue(string(e.Kv.Key))
		if exists != (e.Type == clientv3.EventTypePut) ||
			exists && value.Value != model.ToValueOrHash(string(e.Kv.Value)) {
			return false
		}
	}
	for i, key := range after.Keys {
		if before.KeyValues[i] != after.KeyValues[i] &&
			!slices.ContainsFunc(events, func(e *clientv3.Event) bool { return string(e.Kv.Key) == key }) {
			return false
		}
	}
	return true
}

// compactingAfter is a workload whose compactions do not overtake a changeLog. Other watchers can
// still fall behind them.
type compactingAfter struct {
	traffic.Traffic
	changes *changeLog
}

// RunCompactLoop repeats a compaction until it has a response. The model assumes that a failed
// compaction was not applied if it is missing from the list, unless it was sent more than once.
func (w compactingAfter) RunCompactLoop(
	ctx context.Context, c *client.RecordingClient, p traffic.RunCompactLoopParam,
) {
	for {
		select {
		case <-ctx.Done():
			return
		case <-p.Finish:
			return
		case <-time.After(p.Period):
		}
		for revision := w.changes.last(); ctx.Err() == nil; {
			attempt, cancel := context.WithTimeout(ctx, time.Second)
			_, err := c.Compact(attempt, revision)
			if err == nil || errors.Is(err, rpctypes.ErrCompacted) {
				cancel()
				break
			}
			<-attempt.Done()
			cancel()
		}
	}
}

// operation is a call in a client's report.
type operation = *porcupine.Operation

func requestOf(op operation) model.EtcdRequest        { return op.Input.(model.EtcdRequest) }
func responseOf(op operation) model.MaybeEtcdResponse { return op.Output.(model.MaybeEtcdResponse) }
func hasFailed(op operation) bool                     { return responseOf(op).Error != "" }

// appliedOperations returns the lease grants, followed by the write of each revision up to last.
func appliedOperations(
	reports []report.ClientReport, changes *changeLog, last int64,
) (applied []operation, err error) {
	var all []porcupine.Operation
	var writes []operation       // those that have not been placed yet
	lastUse := map[int64]int64{} // by lease: a revision at which it is known to have existed
	for _, r := range reports {
		all = append(all, r.KeyValue...)
		for i := range r.KeyValue {
			op := &r.KeyValue[i]
			switch req := requestOf(op); req.Type {
			case model.LeaseGrant:
				if !hasFailed(op) {
					applied = append(applied, op)
				}
			case model.Txn, model.LeaseRevoke:
				writes = append(writes, op)
				lastUse[leaseOf(req)] = max(lastUse[leaseOf(req)], responseOf(op).Revision)
			}
		}
	}
	state := model.DeterministicModel(model.ModelKeys(all)).Init().(model.EtcdState)
	for _, grant := range applied {
		state, _ = state.Step(requestOf(grant))
	}
	// If several writes explain a revision, choose a transaction whose response proves it, or else
	// the earliest call, which fits wherever a later one does.
	rank := func(op operation) int64 {
		if requestOf(op).Type == model.Txn && !hasFailed(op) {
			return 0
		}
		return op.Call
	}
	slices.SortFunc(writes, func(a, b operation) int { return cmp.Compare(rank(a), rank(b)) })
	for state.Revision < last {
		revision := state.Revision + 1
		i := slices.IndexFunc(writes, func(op operation) bool {
			req, resp := requestOf(op), responseOf(op)
			if !hasFailed(op) && resp.Revision != revision ||
				hasFailed(op) && req.Type == model.LeaseRevoke && lastUse[leaseOf(req)] >= revision {
				return false
			}
			next, want := state.Step(req)
			return next.Revision == revision && (hasFailed(op) || model.Match(want, resp)) &&
				changes.explains(state, next)
		})
		if i < 0 {
			return nil, fmt.Errorf("no request explains revision %d", revision)
		}
		state, _ = state.Step(requestOf(writes[i]))
		applied = append(applied, writes[i])
		writes = slices.Delete(writes, i, i+1)
	}
	return applied, nil
}

// leaseOf returns the lease that a write revokes or attaches a key to, or 0.
func leaseOf(req model.EtcdRequest) (lease int64) {
	if req.Type == model.LeaseRevoke {
		return req.LeaseRevoke.LeaseID
	}
	for _, op := range req.Txn.AllOperations() {
		lease = cmp.Or(lease, op.Put.LeaseID)
	}
	return lease
}

// resolveFailures returns the reports with the outcomes of failed writes filled in: those without
// effect are removed, and the others get their revision. That leaves the model fewer ways to explain
// a history, whereas each unknown outcome would double its search.
func resolveFailures(reports []report.ClientReport, applied []operation) []report.ClientReport {
	compacted := map[int64]bool{} // revisions whose compaction was acknowledged
	var acknowledged []operation
	for _, r := range reports {
		for i := range r.KeyValue {
			op := &r.KeyValue[i]
			if !hasFailed(op) {
				acknowledged = append(acknowledged, op)
			}
			if responseOf(op).Compact != nil {
				compacted[requestOf(op).Compact.Revision] = true
			}
		}
	}
	writes := slices.DeleteFunc(slices.Clone(applied), func(op operation) bool {
		return requestOf(op).Type == model.LeaseGrant
	})
	reports = slices.Clone(reports)
	for i, r := range reports {
		reports[i].KeyValue = nil
		for j, op := range r.KeyValue {
			compact := requestOf(&op).Compact
			if hasFailed(&op) && (compact == nil || compacted[compact.Revision]) {
				position := slices.Index(writes, &r.KeyValue[j])
				if position < 0 {
					continue
				}
				revision := int64(position) + 2 // a new keyspace is at revision 1
				op.Output = model.MaybeEtcdResponse{Persisted: true, PersistedRevision: revision}
				op.Return = firstSeen(acknowledged, revision)
			}
			reports[i].KeyValue = append(reports[i].KeyValue, op)
		}
	}
	return reports
}

// firstSeen returns the time of the first response that shows a revision to exist.
func firstSeen(acknowledged []operation, revision int64) int64 {
	first := int64(math.MaxInt64)
	for _, op := range acknowledged {
		if responseOf(op).Revision >= revision {
			first = min(first, op.Return)
		}
	}
	return first
}

func saveReports(path string, reports []report.ClientReport) error {
	data, err := json.Marshal(reports)
	if err != nil {
		return err
	}
	return os.WriteFile(path, data, 0o600)
}
