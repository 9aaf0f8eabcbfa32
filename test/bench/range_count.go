package main

import (
	"cmp"
	"fmt"
	"slices"
)

// spreadMemory is each node's memory in these sections. Its memtables are flushed during a run.
const spreadMemory = 2 << 30

// The counts per operation, by metric.
const (
	raftMessages = "flotilla_raft_messages_sent_total"
	raftFrames   = "flotilla_raft_frames_sent_total"
	raftEntries  = "flotilla_raft_entries_proposed_total"
)

// startCounted starts a store that takes turns, and whose Raft traffic is counted.
func (b *bench) startCounted(name string, nodes, ranges int, flags ...string) *store {
	s := b.newFlotillaOf(nodes, b.bin, "flotilla", append(fixedRanges(), flags...)...)
	s.name, s.counted = name, []string{raftEntries, raftMessages, raftFrames}
	s.tolerateTurns().withMemory(spreadMemory).launch()
	if nodes == clusterSize {
		s.presplit(ranges)
		return s
	}
	s.start("presplit", "--ranges", fmt.Sprint(ranges)).wait()
	b.awaitBalance(s.Open(), nodes, ranges)
	s.loadFlags = []string{"--clients", fmt.Sprint(orDefault(b.clients, 512)[0] * nodes / clusterSize)}
	return s
}

// rangeCount compares the same load over more and more ranges with etcd.
func rangeCount(b *bench) {
	counts := []int{defaultRanges, 1000, 10_000}
	if b.ranges != 0 {
		counts = []int{defaultRanges, b.ranges}
	}
	etcd := b.newEtcd().tolerateTurns()
	etcd.launch()
	stores := []*store{etcd}
	for _, ranges := range counts {
		stores = append(stores, b.startCounted(count(ranges)+" ranges", clusterSize, ranges))
	}
	b.compareWithFirst(b.dataset(), stores)
}

// spreadCost measures what it costs to spread the same load over more workers and nodes.
func spreadCost(b *bench) {
	compare := func(name string, nodes, ranges int, flags ...string) {
		b.compareWithFirst(fmt.Sprintf("%s in %s ranges", b.dataset(), count(ranges)), []*store{
			b.startCounted("3 nodes", clusterSize, ranges), b.startCounted(name, nodes, ranges, flags...),
		})
	}
	for _, nodes := range orDefault(b.nodes, clusterSize, 9) {
		if nodes == clusterSize {
			compare("3 nodes, 16 workers", nodes, cmp.Or(b.ranges, 1000), "--raft-workers=16")
		} else {
			compare(fmt.Sprint(nodes, " nodes"), nodes, cmp.Or(b.ranges, 72))
		}
	}
}

func (b *bench) compareWithFirst(data string, stores []*store) {
	loads := orDefault(b.loads, "put")
	prepareTogether(stores, loads...)
	t := b.table(fmt.Sprintf("%s, %s clients per three nodes; %s. Ratios are to the first row.", data, b.concurrency()[1], b.periods()),
		"workload", "store", "ops/s", "ratio", "server CPU µs/op", "ratio",
		"entries/op", "messages/op", "frames/op", "errors")
	for _, load := range loads {
		all := b.measureInTurns(stores, load, b.concurrency()...)
		for i, m := range all {
			counts := make([]string, 3)
			for j, metric := range stores[i].counted {
				counts[j] = m.median(metric)
			}
			t.row(slices.Concat([]string{
				load, stores[i].name, m.median(throughput),
				comparison{m, all[0]}.ratioWithInterval(throughput),
				m.median(serverCPU), m.ratio(all[0], serverCPU),
			}, counts, []string{m.sum(failures)})...)
		}
	}
	for _, s := range stores {
		s.discard()
	}
}
