package main

import (
	"fmt"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/flotilla-kv/flotilla/loadtest"
	"github.com/flotilla-kv/flotilla/test/testcluster"
)

// against compares this build with another. Each has its own load tool, and so its own client.
func against(b *bench) {
	other, name := b.otherBuild()
	if slices.Contains(b.parts, "reads") || slices.Contains(b.parts, "writer") {
		clusters := [2]*apiCluster{
			b.startAPICluster(b.bin, thisBuild), b.startAPICluster(other, name),
		}
		clusters[1].Bin = other
		if slices.Contains(b.parts, "reads") {
			b.compareReads(clusters)
		}
		if slices.Contains(b.parts, "writer") {
			b.compareWriters(clusters)
		}
		clusters[0].discard()
		clusters[1].discard()
	}
	if slices.Contains(b.parts, "distant") {
		b.compareDistant(other, name)
	}
	if slices.Contains(b.parts, "loads") {
		b.loads = orDefault(b.loads, "ycsb-e", "put", "get", "ycsb-a")
		b.compareBuilds(other, name)
	}
}

// viewLoad is a view that reads a directory entry, and then its inode.
const viewLoad = "fs-lookup"

// compareReads measures the reads that span ranges, and the calls that must not pay for them.
func (b *bench) compareReads(clusters [2]*apiCluster) {
	type row struct {
		load, via  string
		clients    int
		besidePuts bool
	}
	var rows []row
	for _, besidePuts := range []bool{false, true} {
		for _, via := range []string{viaGo, viaAPI} {
			rows = append(rows, row{loadtest.MultiGetWorkload, via, 1, besidePuts},
				row{loadtest.MultiGetWorkload, via, 64, besidePuts})
		}
		rows = append(rows, row{"get", viaGo, 64, besidePuts},
			row{loadtest.ScanWorkload, viaGo, 64, besidePuts},
			row{loadtest.ScanWorkload, viaAPI, 64, besidePuts},
			row{viewLoad, viaGo, 1, besidePuts}, row{viewLoad, viaGo, 64, besidePuts})
	}
	rows = append(rows, row{"put", viaGo, 64, false}, row{loadtest.BankWorkload, viaGo, 64, false})
	var loads []string
	rows = slices.DeleteFunc(rows, func(r row) bool {
		return !slices.Contains(orDefault(b.loads, r.load), r.load) ||
			!slices.Contains(orDefault(b.clients, r.clients), r.clients)
	})
	for _, r := range rows {
		loads = append(loads, r.load)
	}
	stores := [2]*store{clusters[0].store, clusters[1].store}
	prepareTogether(stores[:], loads...)
	t := b.table(fmt.Sprintf("This build / %s. %s; %s, with %s. `%s` is a view of two keys.",
		stores[1].name, b.dataset(), b.periods(), b.interval(), viewLoad),
		"workload", "client", "clients", "puts/s beside it", "ops/s", "ratio", "server CPU µs/op", "errors")
	for _, r := range rows {
		rate := 0
		for _, c := range clusters {
			if c.use(r.via); r.besidePuts {
				// An open loop makes up for the other store's turns.
				rate = b.rate
				c.startSidecar("put", "--rate", fmt.Sprint(rate/2), "--records", fmt.Sprint(b.records))
			}
		}
		c := b.compareInTurns(stores, r.load, "--clients", fmt.Sprint(r.clients))
		t.row(r.load, r.via, count(r.clients), count(rate), c.medians(throughput),
			c.ratioWithInterval(throughput), c.medians(serverCPU), c.failures())
		stores[0].stopSidecars()
		stores[1].stopSidecars()
	}
}

// startSidecar runs a workload with the Go client until stopSidecars.
func (s *store) startSidecar(load string, flags ...string) {
	n := &testcluster.Node{
		T: s.b, Executable: s.Binary("flotilla-loadtest"), LogPath: filepath.Join(s.b.TempDir(), "log"),
		Flags: slices.Concat([]string{
			"run", load, "--duration", "24h", "--report-every", "24h", "--timeout", "1m", "-o", "json",
			"--announce", "--endpoints", strings.Join(s.Endpoints(), ","),
			"--value-size", fmt.Sprint(s.b.valueSize),
		}, flags),
	}
	s.thaw()
	n.Start()
	s.b.Cleanup(n.Kill)
	n.AwaitLog(`"begin"`, time.Minute)
	s.sidecars = append(s.sidecars, n)
}

func (s *store) stopSidecars() {
	for _, n := range s.sidecars {
		n.Kill()
	}
	s.sidecars = nil
}

// compareWriters measures how long scans delay a writer. Its 50 keys are in 8 ranges, and a scan of
// 50 rows begins at a random one of them.
func (b *bench) compareWriters(clusters [2]*apiCluster) {
	const keys, ranges, rate, prefix = 50, 8, 500, "--key-prefix=few"
	stores := [2]*store{clusters[0].store, clusters[1].store}
	for _, c := range clusters {
		c.thaw()
		c.use(viaGo)
		c.records, c.loadFlags = keys, []string{prefix}
		c.presplit(ranges)
		c.prepare("put")
	}
	t := b.table(fmt.Sprintf("This build / %s. %d puts per second to %d keys in %d ranges; %s.",
		stores[1].name, rate, keys, ranges, b.medians()),
		"loops of scans", "put p50 ms", "put p99 ms", "ratio", "errors")
	for _, loops := range []int{0, 1} {
		c := compareAlone(b.runs, stores, func(s *store, into series) {
			if loops > 0 { // the workload refuses fewer records, but does not need them
				s.startSidecar(loadtest.ScanWorkload, prefix, "--records=1000", "--clients=1")
			}
			s.measure(into, "put", b.duration, "--rate", fmt.Sprint(rate))
			s.stopSidecars()
		})
		t.row(count(loops), c.medians(p50), c.medians(p99), c.ratioWithInterval(p99), c.failures())
	}
}

// compareAlone is compare, with each store frozen while the other is measured.
func compareAlone(pairs int, stores [2]*store, measure func(*store, series)) comparison {
	stores[0].freeze()
	stores[1].freeze()
	return compare(pairs, stores, func(s *store, into series) {
		s.thaw()
		defer s.freeze()
		measure(s, into)
	})
}

// compareDistant measures YCSB-A, whose gets wait for the writes to its hot keys.
func (b *bench) compareDistant(other, name string) {
	clients := fmt.Sprint(orDefault(b.clients, 64)[0])
	t := b.table(fmt.Sprintf("This build / %s. YCSB-A on %s with %s clients; %s.",
		name, b.dataset(), clients, b.medians()),
		"ms between nodes", "ops/s", "ratio", "get mean ms", "get p50 ms", "get p99 ms", "errors")
	for _, roundTrip := range []time.Duration{0, 30 * time.Millisecond} {
		kept := len(b.cleanups)
		var stores [2]*store
		for i, bin := range []string{b.bin, other} {
			s := b.newFlotilla(bin, "flotilla", fixedRanges()...).tolerateTurns()
			s.withMemory(b.nodeMemory())
			if roundTrip > 0 {
				s.separateNodes(roundTrip)
			}
			s.launch()
			s.presplit(defaultRanges / 4)
			stores[i] = s
		}
		stores[1].name = name
		prepareTogether(stores[:], "ycsb-a")
		c := compareAlone(b.runs, stores, func(s *store, into series) {
			for _, o := range s.measure(into, "ycsb-a", b.duration, "--clients", clients).Operations {
				into.add(o.Operation+p50, o.P50)
				into.add(o.Operation+"mean", o.Mean)
				into.add(o.Operation+p99, o.P99)
			}
		})
		t.row(count(int(roundTrip.Milliseconds())), c.medians(throughput),
			c.ratioWithInterval(throughput), c.medians("readmean"), c.medians("read"+p50),
			c.medians("read"+p99), c.failures())
		b.cleanUpAfter(kept)
	}
}
