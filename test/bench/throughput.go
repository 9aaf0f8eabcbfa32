package main

import (
	"cmp"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"

	"github.com/flotilla-kv/flotilla/store/encfs"
	"github.com/flotilla-kv/flotilla/test/testcluster"
)

func (b *bench) dataset() string {
	return fmt.Sprintf("%s records of %s bytes", count(b.records), count(b.valueSize))
}

func (b *bench) medians() string { return fmt.Sprintf("%s of %v", b.repeats(), b.duration) }

func (b *bench) repeats() string {
	if b.runs == 1 {
		return "one run"
	}
	return fmt.Sprintf("median of %d runs", b.runs)
}

func clusterLoads(b *bench) {
	ranges := cmp.Or(b.ranges, defaultRanges)
	loads := orDefault(b.loads, "ycsb-a", "ycsb-b", "ycsb-c", "ycsb-d", "ycsb-e", "ycsb-f")
	s := b.startSplit(b.bin, ranges, fixedRanges()...)
	s.prepare(loads...)
	t := b.table(fmt.Sprintf("%s in %d ranges; %s.", b.dataset(), ranges, b.medians()),
		"workload", "clients", "ops/s", "p50 ms", "p99 ms", "server CPU µs/op", "errors")
	for _, load := range loads {
		for _, clients := range orDefault(b.clients, 512) {
			m := series{}
			for range b.runs {
				s.measure(m, load, b.duration, "--clients", fmt.Sprint(clients))
			}
			t.row(load, count(clients), m.medianAndRange(throughput), m.medianAndRange(p50),
				m.medianAndRange(p99), m.medianAndRange(serverCPU), m.sum(failures))
		}
	}
}

// comparison holds paired measurements of two stores.
type comparison [2]series

// compare measures two stores in pairs of runs, for latencies, which turns would
// distort. The order alternates, so that drift and background work affect both equally.
func compare(pairs int, stores [2]*store, measure func(*store, series)) comparison {
	c := comparison{{}, {}}
	for pair := range pairs {
		for _, i := range []int{pair % 2, 1 - pair%2} {
			measure(stores[i], c[i])
		}
	}
	return c
}

func (c comparison) medians(name string) string { return c[0].median(name) + " / " + c[1].median(name) }

func (c comparison) mediansAndRanges(name string) string {
	return c[0].medianAndRange(name) + " / " + c[1].medianAndRange(name)
}

func (c comparison) failures() string { return c[0].sum(failures) + " / " + c[1].sum(failures) }

func (c comparison) ratio(name string) string { return c[0].ratio(c[1], name) }

func (c comparison) ratioWithInterval(name string) string {
	low, high, _ := medianInterval(c[0].ratios(c[1], name))
	if low == high { // a single run, or a store beside itself
		return c.ratio(name)
	}
	return fmt.Sprintf("%s (%s to %s)", c.ratio(name), number(low), number(high))
}

// interval describes the parentheses of ratioWithInterval, which omit outliers if runs suffice.
func (b *bench) interval() string {
	ranks := make([]float64, b.runs)
	for i := range ranks {
		ranks[i] = float64(i)
	}
	if omitted, _, _ := medianInterval(ranks); omitted == 0 {
		return "the lowest and highest ratio"
	}
	return "a confidence interval of at least 95%"
}

// ratiosCaption describes a table whose cells are each a ratioWithInterval.
func (b *bench) ratiosCaption(other string) string {
	return fmt.Sprintf("This build divided by %s in the same runs, with %s.", other, b.interval())
}

func peers(b *bench) {
	b.nativeVersusEtcd(b.dataset(), orDefault(b.loads, "put", "get"), orDefault(b.clients, 1, 64, 512))
}

func transactions(b *bench) {
	b.nativeVersusEtcd("1,000 accounts", orDefault(b.loads, "bank", bankHot), orDefault(b.clients, 1, 64))
}

func filesystem(b *bench) {
	loads := orDefault(b.loads, "fs", "fs-create", "fs-lookup", "fs-list", "fs-rename")
	b.nativeVersusEtcd("256 directories", loads, orDefault(b.clients, 64))
}

func (b *bench) nativeVersusEtcd(data string, loads []string, clients []int) {
	b.need(b.etcd)
	ranges := cmp.Or(b.ranges, defaultRanges)
	b.versusEtcd(b.startSplit(b.bin, ranges, inTurnsFlags(false)...),
		fmt.Sprintf("%s in %d ranges", data, ranges), loads, clients)
}

func etcdAPI(b *bench) {
	b.need(b.etcd)
	b.versusEtcd(b.startFlotilla(b.bin, "etcd", inTurnsFlags(false)...), b.dataset()+" in one keyspace",
		orDefault(b.loads, "apiserver"), orDefault(b.clients, 512))
}

func (b *bench) versusEtcd(flotilla *store, data string, loads []string, concurrency []int) {
	etcd := b.newEtcd().tolerateTurns()
	etcd.launch()
	stores := [2]*store{flotilla, etcd}
	flotilla.prepare(loads...)
	etcd.prepare(loads...)
	t := b.table(fmt.Sprintf("Flotilla / %s. %s; %s. Latency is from one run alone.", etcd.name, data, b.periods()),
		"workload", "clients", "ops/s", "ratio", "p50 ms", "p99 ms", "server CPU µs/op", "errors")
	for _, load := range loads {
		for _, clients := range concurrency {
			flags := []string{"--clients", fmt.Sprint(clients)}
			c := b.compareInTurns(stores, load, flags...)
			b.addLatency(c[:], stores[:], load, flags...)
			t.row(load, count(clients), c.medians(throughput), c.ratioWithInterval(throughput),
				c.medians(p50), c.medians(p99), c.medians(serverCPU), c.failures())
		}
	}
}

// The previous release, which is the default of -other.
const previousCommit, previousName = "155d1fb2", "v0.7.0"

// otherBuild returns the directory and the name of the binaries that -other selects.
func (b *bench) otherBuild() (other, name string) {
	if name = filepath.Base(b.other); b.other == previousCommit {
		name = previousName
	}
	return b.binariesOf(b.other), name
}

// binariesOf returns source if it is a directory. Otherwise it builds that commit, only once.
func (b *bench) binariesOf(source string) string {
	if _, err := os.Stat(source); err == nil {
		return source
	}
	bin, err := testcluster.Build(source, func(dir string) error {
		b.Logf("building %s", source)
		out, err := exec.CommandContext(b.ctx, "scripts/released/build", source, dir).CombinedOutput()
		if err != nil {
			return fmt.Errorf("%s is not a directory, and building it failed: %w\n%s", source, err, out)
		}
		return nil
	})
	b.must(err)
	return bin
}

// resolution compares this build with itself, which shows the smallest difference that counts.
func resolution(b *bench) { b.compareBuilds(b.bin, "itself") }

// encryption compares encrypted nodes with plain ones of the same build.
func encryption(b *bench) {
	path := filepath.Join(b.TempDir(), "store.key")
	key, _ := encfs.GenerateKey()
	b.must(os.WriteFile(path, key, 0o600))
	b.compareBuilds(b.bin, "plain", "--store-key="+path)
}

// compareBuilds gives ownFlags only to the nodes of this build.
func (b *bench) compareBuilds(other, name string, ownFlags ...string) {
	ranges, loads := cmp.Or(b.ranges, defaultRanges), orDefault(b.loads, "put", "get")
	t := b.table(fmt.Sprintf("This build / %s. %s in %d ranges or one keyspace, %s clients; %s, with %s.",
		name, b.dataset(), ranges, b.concurrency()[1], b.periods(), b.interval()),
		"workload", "ops/s", "ratio", "server CPU µs/op", "ratio", "errors")
	for _, protocol := range orDefault(b.protocols, "flotilla") {
		var stores [2]*store
		var api [2][]string
		suffix := ""
		for i, bin := range []string{b.bin, other} {
			flags := fixedRanges()
			if i == 0 {
				flags = append(flags, ownFlags...)
			}
			s := b.newFlotilla(bin, protocol, flags...).tolerateTurns().withMemory(b.nodeMemory())
			if isPublicAPI(protocol) { // the native protocol splits and loads
				s.protocol, api[i], suffix = "flotilla", s.addPorts("--api"), ", "+protocol
			}
			if s.launch(); protocol == "etcd" {
				suffix = ", etcd API"
			} else {
				s.presplit(ranges)
			}
			stores[i] = s
		}
		prepareTogether(stores[:], loads...)
		for i, s := range stores {
			if api[i] != nil {
				s.protocol, s.endpoints = protocol, api[i]
			}
		}
		stores[1].name = name
		for _, load := range loads {
			c := b.compareInTurns(stores, load, b.concurrency()...)
			t.row(load+suffix, c.medians(throughput), c.ratioWithInterval(throughput),
				c.medians(serverCPU), c.ratioWithInterval(serverCPU), c.failures())
		}
		stores[0].discard()
		stores[1].discard()
	}
}

func watchLatency(b *bench) {
	ranges := cmp.Or(b.ranges, defaultRanges)
	s := b.startSplit(b.bin, ranges, fixedRanges()...)
	t := b.table(fmt.Sprintf("Latency in ms; %s.", b.medians()),
		"watchers", "of", "writes/s", "write p50", "event p50", "event p99")
	for _, w := range []struct {
		watchers, rate int
		span           bool
	}{{100, 50, false}, {10_000, 5, false}, {1, 1000, true}} {
		m, of := series{}, "one key"
		if w.span {
			of = count(ranges) + " ranges"
		}
		for range b.runs {
			r := s.measure(m, "watch", b.duration,
				fmt.Sprint("--watchers=", w.watchers), fmt.Sprint("--rate=", w.rate),
				fmt.Sprint("--span=", w.span))
			for _, o := range r.Operations {
				m.add(o.Operation+p50, o.P50)
				m.add(o.Operation+p99, o.P99)
			}
		}
		t.row(count(w.watchers), of, count(w.rate), m.medianAndRange(p50),
			m.medianAndRange("event"+p50), m.medianAndRange("event"+p99))
	}
}
