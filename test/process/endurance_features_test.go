package process

import (
	"context"
	"fmt"
	"net/http"
	"regexp"
	"slices"
	"strconv"
	"time"

	"github.com/flotilla-kv/flotilla/test/wait"
)

// The events that need the current release on every node.

const (
	distantRoundTrip = 150 * time.Millisecond

	// Each node has about twice as many replicas of idle ranges as it may load.
	idlePrefix, idleRanges, maxLoadedReplicas = "ads/idle", 300, 100
)

// featureEvents turn the features on, in order.
func featureEvents() []enduranceEvent {
	return []enduranceEvent{
		{name: "finalize the upgrade", kind: routineOperation, run: (*endurance).finalize},
		{name: "replace the first node with an encrypted one", kind: routineOperation, run: (*endurance).encryptFirstNode},
		{name: "move a node 150 ms away", kind: routineOperation, run: (*endurance).moveNodeAway},
		{name: "replace another node with an encrypted one", kind: routineOperation, run: (*endurance).replaceRunningNode},
		rotationEvent(),
	}
}

func rotationEvent() enduranceEvent {
	return enduranceEvent{name: "rotate a store key", kind: routineOperation, run: (*endurance).rotateKey}
}

func (e *endurance) finalize() { e.primary.wantCode(0, "upgrade", "finalize") }

func (e *endurance) moveNodeAway() { e.setRoundTrip(distantRoundTrip) }

// encryptFirstNode converts the node whose resources must level off. Every node that is replaced
// later gets a key too.
func (e *endurance) encryptFirstNode() {
	e.encrypting = true
	first := e.primary.members[0]
	first.Flags[slices.Index(first.Flags, "--init")] = "--join=" + e.primary.members[1].Listen
	e.replace(first)
}

// rotateKey leaves only the new key for the node's next start, which fails if a file was missed.
func (e *endurance) rotateKey() {
	encrypted := slices.DeleteFunc(slices.Clone(e.primary.members[1:]), func(m *member) bool {
		return m.key == storeKey{}
	})
	m := encrypted[e.random.IntN(len(encrypted))]
	old := m.key
	m.key = newStoreKey(e.t)
	useKeys(e.t, m.process, m.key, old)
	e.primary.restart(m)
	useKeys(e.t, m.process, m.key)
	e.primary.awaitOutput("status", m.key.id)
}

// verifyDormancy fails the test unless replicas are still being loaded and unloaded. It sums over the
// nodes, because one with a large range may have few others.
func (e *endurance) verifyDormancy() {
	web := e.httpClient(enduringAdmin, e.network.hub())
	for _, name := range []string{"flotilla_replica_loads_total", "flotilla_replica_unloads_total"} {
		before := e.total(web, name)
		wait.For(e.t, name+" to rise", func() bool {
			time.Sleep(time.Second)
			return e.total(web, name) > before
		})
		e.timeline.logf("%s: %.0f", name, before)
	}
}

func (e *endurance) total(web *http.Client, metric string) (sum float64) {
	ctx, cancel := context.WithTimeout(e.t.Context(), wait.Timeout)
	defer cancel()
	for _, m := range e.primary.members {
		page, err := fetch(ctx, web, "https://"+m.HTTP+"/metrics")
		e.must(err)
		value, err := metricOn(page, metric)
		e.must(err)
		sum += value
	}
	return sum
}

// metricOn returns a metric without labels from a page of /metrics.
func metricOn(page []byte, name string) (float64, error) {
	found := regexp.MustCompile(`(?m)^` + name + ` (\S+)`).FindSubmatch(page)
	if found == nil {
		return 0, fmt.Errorf("there is no metric %s", name)
	}
	return strconv.ParseFloat(string(found[1]), 64)
}
