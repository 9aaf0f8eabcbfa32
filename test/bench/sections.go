package main

import (
	"slices"
	"time"
)

// section is one benchmark.
type section struct {
	name, help string
	run        func(*bench)
	defaults   string // the flags whose default differs for this section
	// needs fails if the section cannot run here. It is called before any section runs.
	needs func(*bench)
	// minutes is the expected time on two cores with the defaults, for a section of the page.
	minutes float64
}

func (s section) expected() time.Duration { return time.Duration(s.minutes * float64(time.Minute)) }

// sections lists all benchmarks.
func sections() []section { return slices.Concat(pageSections(), otherSections()) }

// pageSections lists the sections of the benchmarks page, in the order in which "all" runs them.
// The last two share their loaded data, which would otherwise take disk space from the others.
func pageSections() []section {
	etcd := func(b *bench) { b.need(b.etcd) }
	return []section{
		{"peers", "puts and gets with the native client, compared with etcd", peers, "", etcd, 2},
		{"etcd-tool", "the etcd API under etcd's benchmark tool, compared with etcd", etcdTool,
			"", func(b *bench) { etcd(b); b.need(b.etcdTool) }, 2},
		{"etcd-api", "a Kubernetes-like load on the etcd API, compared with etcd", etcdAPI,
			"", etcd, 0.5},
		{"transactions", "bank transfers, compared with etcd", transactions,
			"-duration 2s", etcd, 1.5},
		{"api", "the public API over gRPC and JSON, compared with etcd", publicAPI,
			"-duration 2s", etcd, 2},
		{"cluster", "YCSB workloads on three nodes", clusterLoads, "", nil, 1},
		{"watch", "watch latency", watchLatency, "", nil, 0.5},
		{"failover", "unavailability when a node is killed or paused", failover,
			"-rate 300", nil, 1.5},
		{"rolling", "a rolling restart under load", rolling, "-rate 300", nil, 0.5},
		{"ranges", "idle cost and restart time with many ranges", manyRanges, "", nil, 2},
		{"range-count", "puts over 48, 1,000 and 10,000 ranges, compared with etcd", rangeCount,
			"-duration 8s", etcd, 4},
		{"scale", "3, 6 and 9 nodes with equal cgroup CPU quotas", scale,
			"-duration 12s -runs 1", needsCgroup("cpu"), 3.5},
		{"backup", "the backup agent's recovery point and costs", backup,
			"-records 200000 -duration 4s -rate 5000 -parts base,throughput,recovery", nil, 4.5},
		{"restore", "a restore and a base backup, compared with both kinds of kv import", restoreSection,
			"-records 2000000", nil, 3},
		{"standby", "a standby's lag, and the time of a planned promotion", standbySection,
			"-duration 4s -records 2000000 -value-size 1024", nil, 6},
		{"steady", "overwrites while history is discarded, compared with etcd", steady,
			"-duration 4m -memory 2048", etcd, 11.5},
		{"soak", "continuous overwrites with default flags, for more than two GC windows", soak,
			"-duration 24m", nil, 25.5},
		{"large-etcd", "a large store, compared with etcd", largeEtcd,
			"-records 2000000 -duration 1m -runs 1 -beside etcd", etcd, 6},
		{"tail", "the worst seconds of a large store", tail,
			"-records 2000000 -duration 1m -runs 1", nil, 3},
	}
}

// otherSections lists the benchmarks that run only when they are named.
func otherSections() []section {
	return []section{
		{name: "against", help: "this build compared with the previous release", run: against,
			defaults: "-duration 4s -parts loads", needs: func(b *bench) { b.otherBuild() }},
		{name: "resolution", help: "this build compared with itself, in turns", run: resolution,
			defaults: "-duration 5s -runs 5"},
		{name: "encryption", help: "encrypted nodes compared with plain ones, in turns", run: encryption,
			defaults: "-duration 4s"},
		{name: "postgres", help: "the Go client and the public API, compared with PostgreSQL",
			run: postgresSection, defaults: "-duration 2s -memory 2048", needs: needsPostgres},
		{name: "interfaces", help: "batches, JSON and calls with many keys, compared with the previous release",
			run: interfaces, defaults: "-duration 2s -memory 2048", needs: needsForInterfaces},
		{name: "spread", help: "the CPU time of a put with 16 Raft workers, and on nine nodes",
			run: spreadCost, defaults: "-duration 5s"},
		{name: "filesystem", help: "file-system metadata, compared with etcd", run: filesystem},
		{name: "kubernetes", help: "node lease renewals with watchers, compared with etcd",
			run: kubernetes, defaults: "-records 5000 -value-size 512 -duration 6s"},
		{name: "large", help: "a large store, compared with a small one and bare Pebble", run: large,
			defaults: "-records 10000000 -duration 2m -runs 1 -beside small,pebble"},
		{name: "memory", help: "more data than each node's cgroup memory limit", run: memoryLimit,
			defaults: "-records 10000000 -duration 2m", needs: needsCgroup("memory")},
		{name: "growth", help: "adding, decommissioning and losing nodes under load", run: growth},
		{name: "size", help: "restarts, repair, backup and deletion with real data; -duration is the outage",
			run: sizeSection, defaults: "-duration 2m -rate 600 -memory 1024", needs: needsDiskForSize},
		{name: "million", help: "a million dormant ranges with a backup; -duration and -rate are for the random puts",
			run: millionSection, defaults: "-duration 10m -rate 500 -memory 2048 -parts backup,idle,scan,failures,random"},
		{name: "spans", help: "starting a scan and a watch of 10,000 ranges from 50 ms away", run: spans},
		{name: "scans", help: "scans and a deletion of 1,000 ranges, compared with the previous release",
			run: scans, defaults: "-records 100000 -runs 5", needs: func(b *bench) { b.otherBuild() }},
		{name: "counters", help: "transactions that add to two counters, compared with those that do not",
			run: counters, defaults: "-ranges 8 -records 10 -memory 2048 -protocols flotilla,api-json -parts reads"},
		{name: "queue", help: "32 workers of a job queue, with a short backlog and one of -records",
			run: queueSection, defaults: "-duration 2s -records 1000000 -value-size 32 -memory 2048"},
		{name: "listing", help: "a listing of 1,000 directories, compared with that of 1,000 keys",
			run: listing, defaults: "-runs 5 -records 1000000 -value-size 32 -memory 2048"},
		{name: "expiry", help: "the latency of other requests while many keys expire",
			run: expirySection, defaults: "-records 1000000 -duration 15s"},
		{name: "fairness", help: "one busy tenant among 100, on both protocols, and costly neighbors",
			run: fairness, defaults: "-records 10000 -duration 5s -rate 100 -parts requests,neighbors"},
		{name: "shapes", help: "the cost of operations beside N and 10 N dead keys, watches or clients",
			run: shapesSection, defaults: "-duration 2s -beside other,etcd"},
		{name: "overload", help: "large reads beyond a small node's capacity, compared with two releases",
			run: overload, needs: needsForOverload,
			defaults: "-duration 4s -memory 512 -releases " + previousCommit + "," + unbudgetedCommit},
	}
}

func needsCgroup(controller string) func(*bench) {
	return func(b *bench) { b.ownCgroup(controller) }
}

func findSection(in []section, name string) (section, bool) {
	i := slices.IndexFunc(in, func(s section) bool { return s.name == name })
	if i < 0 {
		return section{}, false
	}
	return in[i], true
}
