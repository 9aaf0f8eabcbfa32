package etcdsuite

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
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

// appliedRequests returns the lease grants, followed by the request of each revision up to last. It
// also returns how many of those requests had no response.
func appliedRequests(
	reports []report.ClientReport, changes *changeLog, last int64,
) (applied []model.EtcdRequest, unacknowledged int, err error) {
	var all []porcupine.Operation
	var failed []model.EtcdRequest
	acknowledged := map[int64][]porcupine.Operation{}
	for _, r := range reports {
		all = append(all, r.KeyValue...)
	}
	state := model.DeterministicModel(model.ModelKeys(all)).Init().(model.EtcdState)
	for _, op := range all {
		switch req, resp := op.Input.(model.EtcdRequest), op.Output.(model.MaybeEtcdResponse); {
		case req.Type == model.LeaseGrant:
			state, _ = state.Step(req)
			applied = append(applied, req)
		case req.Type != model.Txn && req.Type != model.LeaseRevoke:
		case resp.Error != "":
			failed = append(failed, req)
		default:
			acknowledged[resp.Revision] = append(acknowledged[resp.Revision], op)
		}
	}
	for state.Revision < last {
		revision := state.Revision + 1
		// Requests that change nothing also return this revision, but not this response.
		isNext := func(req model.EtcdRequest, resp *model.MaybeEtcdResponse) bool {
			next, want := state.Step(req)
			if next.Revision != revision || resp != nil && !model.Match(want, *resp) ||
				!changes.explains(state, next) {
				return false
			}
			state, applied = next, append(applied, req)
			return true
		}
		if slices.ContainsFunc(acknowledged[revision], func(op porcupine.Operation) bool {
			resp := op.Output.(model.MaybeEtcdResponse)
			return isNext(op.Input.(model.EtcdRequest), &resp)
		}) {
			continue
		}
		i := slices.IndexFunc(failed, func(req model.EtcdRequest) bool { return isNext(req, nil) })
		if i < 0 {
			return nil, 0, fmt.Errorf("no request explains revision %d, whose events are %v",
				revision, changes.events[revision])
		}
		failed = slices.Delete(failed, i, i+1)
		unacknowledged++
	}
	return applied, unacknowledged, nil
}

func saveReports(path string, reports []report.ClientReport) error {
	data, err := json.Marshal(reports)
	if err != nil {
		return err
	}
	return os.WriteFile(path, data, 0o600)
}
