package main

import (
	"errors"
	"fmt"
	"math"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"time"

	"github.com/flotilla-kv/flotilla/test/testcluster"
)

// No call may fail up to lightLoad times the capacity. From heavyLoad times on, the rate must be at
// least minShareOfPeak of the highest.
const lightLoad, heavyLoad, minShareOfPeak = 0.5, 4, 0.7

// unbudgetedCommit is v0.4.0, the last release without a memory budget.
const unbudgetedCommit = "a8b6820c"

func (o *options) setLinks(list string) error {
	o.links = split(list)
	for _, name := range o.links {
		if _, found := links()[name]; !found {
			return fmt.Errorf("%q is not fast or slow", name)
		}
	}
	return nil
}

func (o *options) setMultiples(list string) error {
	const limit = 16 // the number of slow clients grows with the rate
	o.multiples = nil
	for _, word := range split(list) {
		x, err := strconv.ParseFloat(word, 64)
		if err != nil || !(x > 0 && x <= limit) {
			return fmt.Errorf("%q is not a positive number up to %d", word, limit)
		}
		o.multiples = append(o.multiples, x)
	}
	return nil
}

func needsForOverload(b *bench) {
	if slices.Contains(b.protocols, "api-json") {
		b.Fatal("this section cannot measure api-json: give -protocols flotilla, api or etcd")
	}
	if b.memory == 0 {
		b.Fatal("this section needs a memory limit: give a positive -memory")
	}
	b.needDuration(2 * time.Second)
	b.ownCgroup("memory")
}

// overloadCase is one protocol on one kind of link.
type overloadCase struct {
	link
	protocol string
	cgroup   testcluster.Cgroup // the parent of the node's
	cores    []int              // of the node
}

// overload offers multiples of this build's capacity to it and to other releases. They take turns
// of a whole measurement, because the calls of a frozen node would miss their deadlines.
func overload(b *bench) {
	bins, names := []string{b.bin}, []string{"this build"}
	for _, release := range b.releases {
		bin := b.binariesOf(release)
		bins, names = append(bins, bin), append(names, b.versionOf(bin))
	}
	nodeCores, toolCores := b.divideCores()
	b.must(pinSelf(toolCores))
	parent := b.ownCgroup("memory")
	rates := b.table(fmt.Sprintf("Reads of %d MB from one node with %s MiB and %d of the cores; one run of %v after a warm-up. Each cell is completed calls/s, then failed calls and peak resident memory.",
		readBytes/1_000_000, count(b.memory), len(nodeCores), b.duration),
		append([]string{"protocol", "link", "times capacity", "offered calls/s"}, names...)...)
	verdicts := b.table("This build's capacity, the CPU use at that rate, and the verdict.",
		"protocol", "link", "calls/s", "node cores", "load tool cores", "verdict")
	multiples := orDefault(b.multiples, lightLoad, 1, 2, heavyLoad)
	for _, protocol := range orDefault(b.protocols, "flotilla", "api", "etcd") {
		for _, linkName := range orDefault(b.links, "fast", "slow") {
			c := overloadCase{links()[linkName], protocol, parent, nodeCores}
			name := strings.Replace(protocol, "flotilla", "native", 1)
			capacity := c.onNewNode(b, b.bin, c.calibrate)
			if capacity.died || capacity.rate == 0 {
				b.Fatalf("%s, %s link: the closed loop found no capacity: %v", name, linkName, capacity)
			}
			var own []outcome
			for _, multiple := range multiples {
				rate := multiple * capacity.rate
				row := []string{name, linkName, fmt.Sprint(multiple), number(rate)}
				for i, bin := range bins {
					o := c.onNewNode(b, bin, func(s *store) outcome { return c.offer(s, rate) })
					b.Logf("%s at %v: %s", names[i], multiple, o.details())
					if row = append(row, o.String()); i == 0 {
						own = append(own, o)
					}
				}
				rates.row(row...)
			}
			verdict, passed := overloadVerdict(multiples, own)
			verdicts.row(name, linkName, number(capacity.rate),
				number(capacity.nodeCores), number(capacity.toolCores), verdict)
			if !passed {
				b.missed = errors.Join(b.missed, fmt.Errorf("%s, %s link: %s", name, linkName, verdict))
			}
		}
	}
}

// overloadVerdict checks the outcome at each multiple, and names only the targets that it checked.
func overloadVerdict(multiples []float64, outcomes []outcome) (verdict string, passed bool) {
	peak := math.SmallestNonzeroFloat64
	for _, o := range outcomes {
		peak = max(peak, o.rate)
	}
	var findings []string
	passed = true
	check := func(ok bool, format string, args ...any) {
		passed, findings = passed && ok, append(findings, fmt.Sprintf(format, args...))
	}
	for i, o := range outcomes {
		switch at := multiples[i]; {
		case o.died:
			check(false, "the node died at %v", at)
		case at <= lightLoad:
			check(o.failed == 0, "%s failed at %v", count(o.failed), at)
		case at >= heavyLoad:
			share := o.rate / peak
			if !slices.Contains(multiples, 1) { // then the measured rates may all be below the peak
				share = min(share, o.rate/(o.offered/at))
			}
			check(share >= minShareOfPeak, "%d%% of the peak at %v", int(100*share), at)
		}
	}
	switch {
	case len(findings) == 0:
		return "no target at these multiples", true
	case passed:
		return "pass: " + strings.Join(findings, ", "), true
	}
	return "FAIL: " + strings.Join(findings, ", "), false
}

// versionOf returns the version of the node binary in a directory.
func (b *bench) versionOf(bin string) (version string) {
	out := testcluster.Run(b, "", filepath.Join(bin, "flotilla-node"), "--version").Stdout
	if _, err := fmt.Sscanf(out, "flotilla-node %s", &version); err != nil {
		b.Fatalf("the node in %s printed no version: give the directory of a release's binaries", bin)
	}
	return version
}

// onNewNode measures a node of its own, so that no backlog or memory peak carries over.
func (c overloadCase) onNewNode(b *bench, bin string, measure func(*store) outcome) (o outcome) {
	turn := &bench{options: b.options, name: b.name}
	turn.execute(b.ctx, 0, func(b *bench) {
		s := b.newFlotillaOf(1, bin, c.protocol, append(fixedRanges(), "--replication", "1")...)
		if isPublicAPI(c.protocol) {
			s.endpoints = s.addPorts("--api")
		}
		n := s.Nodes[0]
		group := c.cgroup.Confine(b, n)
		b.mustControl(group.LimitMemory(b.memory << 20))
		n.Wrapper = append(n.Wrapper, "taskset", "-c", join(c.cores, ","))
		s.launch()
		s.loadLargeRead()
		o = measure(s)
		kills, err := group.Kills()
		b.must(err)
		o.peakBytes = peakResident(n)
		o.died = kills > 0 || o.peakBytes == 0 // a process that has exited has no memory
		n.Kill()
	})
	if b.must(b.ctx.Err()); turn.failed {
		b.Fatalf("could not measure the node in %s", bin)
	}
	return o
}

// calibrate doubles the clients of a closed loop until the rate levels off. Each brings its own
// link, so the links are not the bottleneck by then.
func (c overloadCase) calibrate(s *store) (best outcome) {
	const minClients, maxClients, minGain = 8, 256, 1.25
	var clients []largeRead
	for n := minClients; n <= maxClients; n *= 2 {
		clients = append(clients, s.openReaders(c.link, n-len(clients))...)
		w := loadWindow{deadline: c.deadline, warmup: c.deadline, duration: s.b.duration / 2}
		o := s.withCPU(func() outcome { return w.closedLoop(s.b.ctx, clients) })
		s.b.Logf("closed loop of %d clients: %s", n, o.details())
		level := o.rate <= minGain*best.rate
		if o.rate > best.rate {
			best = o
		}
		if level {
			return best
		}
	}
	s.b.Fatalf("%d clients do not saturate the node: give a lower -memory", maxClients)
	return best
}

// offer runs an open loop. Queues grow until calls expire, so the warm-up lasts for one deadline.
func (c overloadCase) offer(s *store, rate float64) outcome {
	clients := s.openReaders(c.link, c.clientsFor(rate))
	w := loadWindow{deadline: c.deadline, warmup: c.deadline, duration: s.b.duration}
	return s.withCPU(func() outcome { return w.openLoop(s.b.ctx, clients, rate) })
}

// withCPU adds the CPU use of the node and of this process to the outcome of a load.
func (s *store) withCPU(load func() outcome) outcome {
	used := func() (node, tool time.Duration) {
		var own syscall.Rusage
		s.b.must(syscall.Getrusage(syscall.RUSAGE_SELF, &own))
		node, _ = s.Usage()
		return node, time.Duration(own.Utime.Nano() + own.Stime.Nano())
	}
	began := time.Now()
	nodeBefore, toolBefore := used()
	o := load()
	node, tool := used()
	took := float64(time.Since(began))
	o.nodeCores, o.toolCores = float64(node-nodeBefore)/took, float64(tool-toolBefore)/took
	return o
}
