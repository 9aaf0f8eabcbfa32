//go:build clients

package etcdclients

import (
	"context"
	"encoding/json"
	"fmt"
	"slices"
	"strconv"
	"sync"
	"testing"
	"time"
)

// updatedObjects is the number of config maps that are updated, each by its own writer.
const updatedObjects = 200

// updates sends updates through an API server, with a watcher that must see them all.
type updates struct {
	a       *apiServer
	stop    context.CancelFunc
	writers sync.WaitGroup

	mu      sync.Mutex
	phase   string
	entered time.Time
	results map[string]*phaseResult
	acked   map[update]acknowledgement
	seen    map[update]time.Time
}

type update struct {
	name string
	n    int
}

type acknowledgement struct {
	phase string
	at    time.Time
}

// phaseResult summarizes all phases of one kind.
type phaseResult struct {
	took                         time.Duration
	acked, failed, lost, relists int
	lastError                    error
	lags                         []time.Duration // from acknowledgement to event, sorted
}

func (r *phaseResult) String() string {
	lag := func(percent int) time.Duration {
		if len(r.lags) == 0 {
			return 0
		}
		return r.lags[(len(r.lags)-1)*percent/100].Round(time.Millisecond)
	}
	return fmt.Sprintf("%4.0f updates/s, %d calls failed, %d events lost, %d relists, watch lag p99 %v, max %v",
		float64(r.acked)/r.took.Seconds(), r.failed, r.lost, r.relists, lag(99), lag(100))
}

func numbered(name string, n int) *object {
	o := &object{Data: map[string]string{"n": strconv.Itoa(n)}}
	o.Metadata.Name = name
	// Disable managed field tracking, which accounts for much of the API server's CPU time per
	// update.
	o.Metadata.ManagedFields = []any{struct{}{}}
	return o
}

func startUpdates(t *testing.T, a *apiServer, perSecond int) *updates {
	ctx, stop := context.WithCancel(t.Context())
	u := &updates{
		a: a, stop: stop, results: map[string]*phaseResult{}, acked: map[update]acknowledgement{},
		seen: map[update]time.Time{},
	}
	u.enter("start")
	for i := range updatedObjects {
		if err := a.call("POST", configMaps, numbered(fmt.Sprint("map-", i), 0), nil); err != nil {
			t.Fatal(err)
		}
	}
	_, version := a.list()
	go u.watch(t.Context(), version)
	every := updatedObjects * time.Second / time.Duration(perSecond)
	for i := range updatedObjects {
		u.writers.Go(func() { u.write(ctx, fmt.Sprint("map-", i), every) })
		<-time.After(every / updatedObjects)
	}
	return u
}

// enter begins a phase.
func (u *updates) enter(phase string) {
	u.mu.Lock()
	defer u.mu.Unlock()
	if r := u.results[u.phase]; r != nil {
		r.took += time.Since(u.entered)
	}
	if u.results[phase] == nil {
		u.results[phase] = &phaseResult{}
	}
	u.phase, u.entered = phase, time.Now()
}

// write updates an object on a fixed schedule. It catches up after slow calls, so that they do not
// lower the load, but not after failed ones.
func (u *updates) write(ctx context.Context, name string, every time.Duration) {
	due := time.Now()
	for n := 1; ctx.Err() == nil; n++ {
		err := u.a.call("PUT", configMaps+"/"+name, numbered(name, n), nil)
		u.mu.Lock()
		if r := u.results[u.phase]; err != nil {
			r.failed, r.lastError, due = r.failed+1, err, time.Now()
		} else {
			u.acked[update{name, n}] = acknowledgement{u.phase, time.Now()}
		}
		u.mu.Unlock()
		due = due.Add(every)
		<-time.After(time.Until(due))
	}
}

// watch behaves like an informer: it resumes from the last version, and lists again if the API
// server says that the version is too old.
func (u *updates) watch(ctx context.Context, version string) {
	for ; ctx.Err() == nil; <-time.After(100 * time.Millisecond) {
		if version == "" {
			version = u.relist()
			continue
		}
		events, err := u.a.open("GET", configMaps+"?watch=1&resourceVersion="+version, nil)
		if err != nil {
			continue
		}
		for d := json.NewDecoder(events); version != ""; {
			var e struct {
				Type   string
				Object object
			}
			if d.Decode(&e) != nil {
				break
			}
			version = e.Object.Metadata.ResourceVersion // empty in an error event
			n, _ := strconv.Atoi(e.Object.Data["n"])
			u.mu.Lock()
			u.seen[update{e.Object.Metadata.Name, n}] = time.Now()
			u.mu.Unlock()
		}
		_ = events.Close()
	}
}

func (u *updates) relist() (version string) {
	var list object
	if u.a.call("GET", configMaps, nil, &list) != nil {
		return ""
	}
	u.mu.Lock()
	defer u.mu.Unlock()
	u.results[u.phase].relists++
	for _, o := range list.Items {
		for n, _ := strconv.Atoi(o.Data["n"]); n > 0; n-- {
			if _, known := u.seen[update{o.Metadata.Name, n}]; known {
				break
			}
			u.seen[update{o.Metadata.Name, n}] = time.Now() // the list includes this update or a later one
		}
	}
	return list.Metadata.ResourceVersion
}

// finish stops the writers, gives the watcher time to catch up, and returns the results by phase.
func (u *updates) finish() map[string]*phaseResult {
	u.stop()
	u.writers.Wait()
	u.enter("end")
	<-time.After(quietTime)
	u.mu.Lock()
	defer u.mu.Unlock()
	for change, ack := range u.acked {
		r := u.results[ack.phase]
		r.acked++
		if at, seen := u.seen[change]; seen {
			r.lags = append(r.lags, max(0, at.Sub(ack.at)))
		} else {
			r.lost++
		}
	}
	results := map[string]*phaseResult{}
	for _, phase := range []string{quiet, killed, stopped, cutOff} {
		results[phase] = u.results[phase]
		slices.Sort(results[phase].lags)
	}
	return results
}
