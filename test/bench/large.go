package main

import (
	"cmp"
	"fmt"
	"math"
	"slices"
	"time"

	"github.com/flotilla-kv/flotilla/loadtest"
)

// The values of -beside.
const besideSmall, besidePebble, besideEtcd, besideOther = "small", "pebble", "etcd", "other"

const (
	smallStore, smallRecords = "small store", 100_000
	// The names of phases that others are compared with.
	warmGets, puts = "gets, warm", "puts"
	// recovery is the measurement of the seconds from a restart until half of the warm get rate.
	recovery = "recovery"
)

// phases returns the measurements on a large store, in order. The puts last d. With two minutes,
// cold gets last 5 s, and warm gets last 10 s and begin 30 s after the cold ones began.
func phases(d time.Duration) []phase {
	cold, warmup, warm := d/24, d/4-d/24, d/12
	return []phase{
		{"gets, cold", "get", 0, cold},
		{warmGets, "get", warmup, warm},
		{puts, "put", 0, d},
		{"gets after puts, cold", "get", 0, cold},
		{"gets after puts, warm", "get", warmup, warm},
	}
}

// phaseResults holds one store's measurements, by the name of the phase.
type phaseResults map[string]series

func (r phaseResults) of(name string) series {
	if r[name] == nil {
		r[name] = series{}
	}
	return r[name]
}

// contender is a store in the large sections. run makes one run of its phases.
type contender struct {
	name    string
	run     func(phaseResults)
	results phaseResults
}

func large(b *bench) { b.compareLarge(phases(b.duration), true) }

// largeEtcd leaves out the cold gets, which vary threefold between starts of one build.
func largeEtcd(b *bench) {
	all := phases(b.duration)
	all[1].warmup += all[0].duration
	b.compareLarge(all[1:3], false)
}

// compareLarge runs the phases on this build, and on the stores that -beside names. Only one store
// runs at a time, so that none competes with another's compactions or caches.
func (b *bench) compareLarge(all []phase, restart bool) {
	beside := func(name string) bool { return slices.Contains(b.beside, name) }
	var contenders []contender
	add := func(name string, run func(phaseResults)) phaseResults {
		contenders = append(contenders, contender{name, run, phaseResults{}})
		return contenders[len(contenders)-1].results
	}
	addCluster := func(name, dataset string, create func() *store) phaseResults {
		return add(name, func(r phaseResults) {
			s := create().shareMemory()
			s.name = name
			s.runLarge(r, dataset, all, restart)
		})
	}
	build := func(bin string) func() *store {
		return func() *store { return b.newFlotilla(bin, "flotilla") }
	}
	loader, otherName, small := b.bin, "", phaseResults{}
	if beside(besideOther) { // the other build loads the data, because it is usually the older one
		loader, otherName = b.otherBuild()
	}
	if beside(besideEtcd) {
		b.need(b.etcd)
	}
	dataset := build(loader)().shareMemory().ensureDataset()
	if beside(besideSmall) {
		small = add(smallStore, b.runSmall)
	}
	this := addCluster(thisBuild, dataset, build(b.bin))
	if beside(besideOther) {
		addCluster(otherName, dataset, build(loader))
	}
	if beside(besideEtcd) {
		addCluster(b.etcdVersion(), b.newEtcd().ensureDataset(), b.newEtcd)
	}
	if beside(besidePebble) {
		add("bare Pebble", func(r phaseResults) {
			b.runFloor(r, int(this[puts][throughput][0]*b.duration.Seconds()))
		})
	}
	defer b.largeTables(slices.Clone(contenders), this, small, all) // also after a failure
	for range b.runs {
		for _, c := range contenders {
			c.run(c.results)
		}
		slices.Reverse(contenders)
	}
}

// runSmall measures the small store that the large one is compared with.
func (b *bench) runSmall(r phaseResults) {
	s := b.newFlotilla(b.bin, "flotilla").shareMemory()
	defer s.discard()
	s.name, s.records = smallStore, min(smallRecords, b.records)
	s.launch()
	s.presplit(cmp.Or(b.ranges, defaultRanges))
	s.prepare("get")
	d := b.duration
	for _, p := range []phase{{warmGets, "get", d / 24, d / 12}, {puts, "put", 0, d / 4}} {
		s.run(r.of(p.name), p, b.concurrency()...)
	}
}

func (s *store) runLarge(r phaseResults, dataset string, all []phase, restart bool) {
	defer s.discard()
	s.restore(dataset)
	s.launch()
	for _, p := range all {
		s.run(r.of(p.name), p, s.b.concurrency()...)
	}
	if !s.isEtcd {
		s.counter(elections) // fails if a node has exited
	}
	if restart {
		seconds := s.timeToRate(median(r[warmGets][throughput])/2, s.b.duration/2)
		s.b.Logf("%s: half of the warm rate %s s after a restart", s.name, number(seconds))
		r.of(recovery).add(recovery, seconds)
	}
}

// timeToRate kills and restarts all nodes, and returns the seconds until the end of the first
// second in which gets reach a rate. It returns infinity if gets do not reach it within limit.
func (s *store) timeToRate(rate float64, limit time.Duration) float64 {
	s.kill()
	start := time.Now()
	for _, n := range s.Nodes {
		n.Start()
	}
	if s.isEtcd {
		s.putHello() // the load tool does not wait for etcd
	}
	j := s.start(append(s.b.concurrency(), "run", "get", "--duration", limit.String())...)
	defer j.wait()
	for j.next() == "second" {
		var second loadtest.Second
		if j.decode(&second); second.PerSecond >= rate {
			j.interrupt()
			return time.Since(start).Seconds()
		}
	}
	return math.Inf(1)
}

func (b *bench) largeTables(contenders []contender, this, small phaseResults, all []phase) {
	t := b.table(fmt.Sprintf("%s, %s clients, %.1f GiB per Flotilla node; puts for %v, warm gets after %v; %s. Ratios divide Flotilla by the row's store.",
		b.dataset(), b.concurrency()[1], float64(memoryShare())/(1<<30),
		b.duration, b.duration/4, b.repeats()),
		"phase", "store", "ops/s", "of the small store", "ratio", "p99 ms", "server CPU µs/op", "ratio", "errors")
	for _, p := range all {
		reference := small[map[string]string{"get": warmGets, "put": puts}[p.load]]
		for _, c := range contenders {
			m, ours := c.results[p.name], this[p.name]
			if len(m) == 0 {
				continue
			}
			share := ""
			switch c.name {
			case thisBuild:
				share, ours = m.ratio(reference, throughput), nil
			case smallStore:
				ours = nil
			}
			t.row(p.name, c.name, m.median(throughput), share, ours.ratio(m, throughput),
				m.median(p99), m.median(serverCPU), ours.ratio(m, serverCPU), m.sum(failures))
		}
	}
	if len(small) == 0 {
		t.dropColumn("of the small store")
	}
	t = b.table("After the puts, all nodes are killed and restarted.",
		"store", "seconds until half of the warm get rate")
	for _, c := range contenders {
		if m := c.results[recovery]; m != nil {
			t.row(c.name, m.median(recovery))
		}
	}
}
