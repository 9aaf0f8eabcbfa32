package main

import (
	"errors"
	"fmt"
	"os/exec"
	"slices"
	"time"

	"github.com/flotilla-kv/flotilla/loadtest"
)

const (
	maxLagMillis = 100
	// maxBacklog is the share of a trial's writes that may still be waiting to start at its end.
	maxBacklog = 0.01
	// bisections is the number of trials per store. Five find the rate to within 3% of the peak.
	bisections = 5
	// exitWrongData is the exit code of flotilla-loadtest for a consistency violation.
	exitWrongData = 11
)

// rateSearch finds the highest sustained rate by bisection.
type rateSearch struct {
	low, high float64          // the highest rate that passed, and the lowest that failed
	best      *loadtest.Result // the trial at low
}

func (s *rateSearch) next() float64 { return (s.low + s.high) / 2 }

// record narrows the search by the result of a trial at the next rate. complete is false if the
// trial ended early.
func (s *rateSearch) record(r *loadtest.Result, complete bool) {
	rate := s.next()
	if !complete || r.Total.Errors > 0 || watchLag(r) >= maxLagMillis ||
		float64(r.NeverStarted) > maxBacklog*float64(r.Total.Count) {
		s.high = rate
	} else {
		s.low, s.best = rate, r
	}
}

// watchLag returns the p99 of the time from a write's intended start to its arrival at a watcher.
func watchLag(r *loadtest.Result) float64 {
	return r.Operations[slices.IndexFunc(r.Operations, func(o loadtest.OperationResult) bool {
		return o.Operation == loadtest.Event.String()
	})].P99
}

func kubernetes(b *bench) {
	etcd := b.startEtcd()
	stores := [2]*store{b.startFlotilla(b.bin, "etcd"), etcd}
	searches, peaks := map[*store]*rateSearch{}, map[*store]float64{}
	for _, s := range stores {
		s.prepare(loadtest.NodeLeasesWorkload)
		r, _ := s.renewLeases(0)
		peaks[s], searches[s] = r.Total.PerSecond, &rateSearch{high: r.Total.PerSecond}
	}
	compare(bisections, stores, func(s *store, _ series) {
		searches[s].record(s.renewLeases(searches[s].next()))
	})
	t := b.table(fmt.Sprintf("%s, three watchers, a compaction every %v; the highest rate with a p99 watch lag under %d ms, from %d trials of %v.",
		b.dataset(), (b.duration/3).Round(time.Millisecond), maxLagMillis, bisections, b.duration),
		"store", "renewals/s", "ratio", "lag p99 ms", "write p99 ms", "server CPU µs/op", "closed-loop peak")
	for _, s := range stores {
		r := searches[s].best
		if r == nil || r.CPU == nil || r.CPU.ServerMicros == nil {
			t.row(s.name, "no trial passed", "", "", "", "", number(peaks[s]))
			continue
		}
		t.row(s.name, number(searches[s].low), number(searches[s].low/searches[etcd].low),
			number(watchLag(r)), number(r.Total.P99), number(*r.CPU.ServerMicros), number(peaks[s]))
	}
}

// renewLeases runs one trial, in a closed loop if rate is 0. An overloaded store may end a trial
// early, because a compaction cancels a watcher that lags too far.
func (s *store) renewLeases(rate float64) (r *loadtest.Result, complete bool) {
	d := s.b.duration
	s.awaitIdle()
	defer s.profile(fmt.Sprintf("rate %.0f", rate), d/5, d)()
	j := s.start(append(s.b.concurrency(), "run", loadtest.NodeLeasesWorkload, "--rate", fmt.Sprint(rate),
		"--warmup", (d / 5).String(), "--duration", d.String(), "--compact-every", (d / 3).String())...)
	j.skipTo("result")
	j.decode(&r)
	err := j.cmd.Wait()
	if exit, ok := errors.AsType[*exec.ExitError](err); ok && exit.ExitCode() == exitWrongData {
		s.b.Fatalf("%s: %s", s.name, j.stderr.String())
	}
	s.b.Logf("%s, offered %.0f/s: %s/s, lag p99 %s ms, %d compactions, %d errors %s", s.name, rate,
		number(r.Total.PerSecond), number(watchLag(r)), r.Watch.Compactions, r.Total.Errors,
		j.stderr.String())
	return r, err == nil
}
