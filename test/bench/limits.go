package main

import (
	"cmp"
	"fmt"
	"time"

	"github.com/flotilla-kv/flotilla/test/testcluster"
)

// keySize is the length of a record's key.
const keySize = len("user") + 16

// memoryLimit runs the phases of a large store on nodes that have less memory than data.
func memoryLimit(b *bench) {
	data := b.records * (keySize + b.valueSize)
	limit, parent := cmp.Or(b.memory<<20, data/4), b.ownCgroup("memory")
	dataset := b.newFlotilla(b.bin, "flotilla").shareMemory().ensureDataset()
	s := b.newFlotilla(b.bin, "flotilla")
	s.restore(dataset)
	var groups []testcluster.Cgroup
	for _, n := range s.Nodes {
		c := parent.Confine(b, n)
		b.mustControl(c.LimitMemory(limit))
		groups = append(groups, c)
		// A cached page counts against the cgroup that first read it, and is free for all others.
		b.must(evictDir(n.Data))
	}
	kills := func() (total int) {
		for _, c := range groups {
			n, err := c.Kills()
			b.must(err)
			total += n
		}
		return total
	}
	defer func() { b.Logf("nodes killed for lack of memory: %d", kills()) }()
	s.launch()
	t := b.table(fmt.Sprintf("%s, %s times each node's limit of %s MiB; %s clients; puts for %v.",
		b.dataset(), number(float64(data)/float64(limit)), count(limit>>20),
		b.concurrency()[1], b.duration),
		"phase", "ops/s", "p99 ms", "server CPU µs/op", "resident MiB per node", "errors", "nodes killed")
	for _, p := range phases(b.duration) {
		m := series{}
		s.run(m, p, b.concurrency()...)
		_, resident := s.Usage()
		t.row(p.name, m.median(throughput), m.median(p99), m.median(serverCPU),
			count(resident/clusterSize>>20), m.sum(failures), count(kills()))
		if kills() > 0 {
			b.Fatal("a node exceeded its memory limit")
		}
	}
}

// scale grows one cluster, and measures it at each size with the same CPU quota for every node. The
// quotas are lifted while placement balances the cluster.
func scale(b *bench) {
	parent := b.ownCgroup("cpu")
	s := b.newFlotilla(b.bin, "flotilla")
	var groups []testcluster.Cgroup
	for _, n := range s.Nodes {
		groups = append(groups, parent.Confine(b, n))
	}
	setQuota := func(cores float64) {
		for _, c := range groups {
			b.mustControl(c.LimitCPU(cores))
		}
	}
	s.launch()
	s.start("presplit", "--ranges", fmt.Sprint(cmp.Or(b.ranges, 72))).wait()
	s.prepare("get")
	admin, first := s.Open(), phaseResults{}
	t := b.table(fmt.Sprintf("%s, %v cores per node in periods of %v; %s.",
		b.dataset(), b.cpu, testcluster.CPUPeriod, b.medians()),
		"nodes", "clients", "workload", "ops/s", "ratio", "p99 ms", "server CPU µs/op", "% of quota used",
		"load tool cores", "elections", "errors")
	spread := b.table("Placement at each size.",
		"nodes", "seconds to balance", "replicas per node", "leaders per node")
	for _, nodes := range orDefault(b.nodes, 3, 6, 9) {
		start := time.Now()
		for len(s.Nodes) < nodes {
			n := s.Add(b.nodeFlags...)
			groups = append(groups, parent.Confine(b, n))
			n.Start()
			n.AwaitJoined()
		}
		ranges, err := listRanges(b.ctx, admin)
		b.must(err)
		p := b.awaitBalance(admin, nodes, len(ranges))
		spread.row(count(nodes), number(p.since.Sub(start).Seconds()),
			join(p.replicas, ", "), join(p.leaders, ", "))
		s.name, s.endpoints = fmt.Sprint(nodes, " nodes"), s.Endpoints()
		// By default the clients grow with the cluster, so that perfect scaling keeps the latency.
		clients := fmt.Sprint(orDefault(b.clients, 512*nodes/clusterSize)[0])
		setQuota(b.cpu)
		for _, load := range orDefault(b.loads, "get", "put") {
			m, before := series{}, s.counter(elections)
			for range b.runs {
				used := s.run(m, phase{load, load, b.duration / 3, b.duration}, "--clients", clients).CPU
				m.add("quota", 100*used.ServerCores/(b.cpu*float64(nodes)))
				m.add("tool", used.ClientCores)
			}
			if first[load] == nil {
				first[load] = m
			}
			t.row(count(nodes), clients, load, m.median(throughput),
				m.ratio(first[load], throughput), m.median(p99), m.median(serverCPU),
				m.median("quota"), m.median("tool"),
				count(int(s.counter(elections)-before)), m.sum(failures))
		}
		setQuota(0)
	}
}
