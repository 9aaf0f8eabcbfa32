package etcdsuite

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"syscall"
	"testing"
	"time"

	"go.etcd.io/etcd/tests/v3/framework/e2e"
	"go.etcd.io/etcd/tests/v3/robustness/client"
	"go.etcd.io/etcd/tests/v3/robustness/identity"
	"go.etcd.io/etcd/tests/v3/robustness/model"
	"go.etcd.io/etcd/tests/v3/robustness/report"
	"go.etcd.io/etcd/tests/v3/robustness/traffic"
	"go.etcd.io/etcd/tests/v3/robustness/validate"
	"go.uber.org/zap"
	"go.uber.org/zap/zaptest"

	"github.com/flotilla-kv/flotilla/test/wait"
)

const (
	// revisionsPerStep is the progress that the cluster must make before, during and after a fault.
	// It replaces etcd's minimum request rate, which depends on the machine.
	revisionsPerStep = 40
	// faultDuration is long enough for a node that is cut off to end its streams.
	faultDuration     = 4 * time.Second
	validationTimeout = 5 * time.Minute
)

// A fault affects one node or all of them until it is healed.
type fault struct {
	name   string
	all    bool // the cluster makes no progress during the fault
	inject func(c *cluster, net *network, node int) (heal func())
}

func faults() []fault {
	return []fault{
		{name: "none"},
		{name: "kill", inject: func(c *cluster, _ *network, node int) func() {
			c.Nodes[node].Kill()
			return c.Nodes[node].Start
		}},
		{name: "kill-all", all: true, inject: func(c *cluster, _ *network, _ int) func() {
			for _, n := range c.Nodes {
				n.Signal(syscall.SIGKILL)
			}
			return func() {
				for _, n := range c.Nodes {
					n.Kill()
					n.Start()
				}
			}
		}},
		{name: "pause", inject: func(c *cluster, _ *network, node int) func() {
			c.Nodes[node].Signal(syscall.SIGSTOP)
			return func() { c.Nodes[node].Signal(syscall.SIGCONT) }
		}},
		{name: "partition", inject: func(_ *cluster, net *network, node int) func() {
			return net.cutOff(node)
		}},
	}
}

// TestRobustness runs etcd's traffic generators, and checks the recorded history with etcd's model:
// linearizability, reads at past revisions, and the guarantees of watches.
func TestRobustness(t *testing.T) {
	for _, f := range faults() {
		for _, w := range []struct {
			name    string
			traffic traffic.Traffic
		}{
			{"etcd", traffic.EtcdPutDeleteLease},
			{"kubernetes", traffic.Kubernetes},
			{"create-delete", traffic.KubernetesCreateDelete},
		} {
			t.Run(f.name+"/"+w.name, func(t *testing.T) { checkRobustness(t, f, w.traffic) })
		}
	}
}

func checkRobustness(t *testing.T, f fault, workload traffic.Traffic) {
	var net *network
	if f.name == "partition" {
		net = newNetwork(t)
	}
	c := startCluster(t, net)
	log := zaptest.NewLogger(t, zaptest.Level(zap.ErrorLevel))
	changes := followChanges(c)
	reports := recordTraffic(c, log, compactingAfter{workload, changes}, func() {
		injectFaults(c, net, f, changes)
	})
	t.Cleanup(func() {
		if t.Failed() {
			path := fmt.Sprintf("%s/robustness-%d.json", binDir(t), time.Now().Unix())
			t.Logf("saved the history as %s (error: %v)", path, saveReports(path, reports))
		}
	})
	last := report.OperationsMaxRevision(reports)
	changes.await(t, last)
	applied, err := appliedOperations(reports, changes, last)
	if err != nil {
		t.Fatal(err)
	}
	var requests []model.EtcdRequest
	unacknowledged := 0
	for _, op := range applied {
		if requests = append(requests, requestOf(op)); hasFailed(op) {
			unacknowledged++
		}
	}
	cfg := validate.Config{ExpectRevisionUnique: workload.ExpectUniqueRevision()}
	result := validate.ValidateAndReturnVisualize(
		log, cfg, resolveFailures(reports, applied), requests, validationTimeout)
	if err := result.Error(); err != nil {
		t.Error(err)
	} else if result.Watch.Status != validate.Success || result.Serializable.Status != validate.Success {
		t.Error("the model did not check the watches and the reads at past revisions")
	}
	calls := traffic.CalculateStats(reports, 0, time.Hour)
	watches := traffic.CalculateWatchStats(reports, 0, time.Hour)
	t.Logf("%d calls, %d failed; %d revisions, %d unacknowledged; %d watches, %d events",
		calls.Successes+calls.Failures, calls.Failures, last, unacknowledged, watches.Requests,
		watches.Events)
}

// injectFaults applies a fault to the leader, to a follower and to the leader again.
func injectFaults(c *cluster, net *network, f fault, changes *changeLog) {
	progress := func() { changes.await(c.t, changes.last()+revisionsPerStep) }
	for _, offset := range []int{0, 1, 0} {
		progress()
		if f.inject == nil {
			continue
		}
		heal := f.inject(c, net, (c.leader()+offset)%nodeCount)
		if !f.all {
			end := time.After(faultDuration)
			progress()
			<-end
		}
		heal()
		c.AwaitHealthy(wait.Timeout)
	}
	progress()
}

// endpoint is all that etcd's traffic generator needs of a member.
type endpoint struct {
	e2e.EtcdProcess
	url string
}

func (e endpoint) EndpointsGRPC() []string { return []string{e.url} }

// recordTraffic runs a workload, and one watcher of all keys at each node, until during returns.
func recordTraffic(
	c *cluster, log *zap.Logger, workload traffic.Traffic, during func(),
) []report.ClientReport {
	t, ids, start := c.t, identity.NewIDProvider(), time.Now()
	callers, watchers := client.NewSet(ids, start), client.NewSet(ids, start)
	defer callers.Close()
	defer watchers.Close()
	members := &e2e.EtcdProcessCluster{}
	for _, url := range c.urls {
		members.Procs = append(members.Procs, endpoint{url: url})
	}
	load := traffic.KeyValueMedium
	load.MinimalQPS = 0 // see revisionsPerStep
	profile := traffic.Profile{
		KeyValue: &load, Watch: &traffic.WatchDefault, Compaction: &traffic.CompactionDefault,
	}

	ctx, cancel := context.WithTimeout(t.Context(), validationTimeout)
	var running sync.WaitGroup
	defer running.Wait()
	defer cancel()
	done, lastRevision := make(chan report.FailpointInjection, 1), make(chan int64, 1)
	running.Go(func() {
		defer close(lastRevision)
		reports := traffic.SimulateTraffic(ctx, t, log, members, profile, workload, done, callers)
		lastRevision <- report.OperationsMaxRevision(reports)
	})
	running.Go(func() {
		err := client.CollectClusterWatchEvents(ctx, client.CollectClusterWatchEventsParam{
			Lg: log, Endpoints: c.urls, MaxRevisionChan: lastRevision, ClientSet: watchers,
		})
		if err != nil {
			t.Error(err)
		}
	})
	during()
	done <- report.FailpointInjection{Start: time.Since(start), End: time.Since(start)}
	running.Wait()
	return slices.Concat(callers.Reports(), watchers.Reports())
}
