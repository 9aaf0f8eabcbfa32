package main

import (
	"cmp"
	"fmt"
)

// publicAPI compares the public API with etcd's on both transports, and puts that have a request ID
// with puts that do not.
func publicAPI(b *bench) {
	b.need(b.etcd)
	ranges := cmp.Or(b.ranges, defaultRanges)
	start := func() *store {
		s := b.newFlotilla(b.bin, "flotilla", fixedRanges()...).tolerateTurns().shareMemory()
		api := s.addPorts("--api")
		s.launch()
		s.presplit(ranges)
		s.prepare("put")
		s.endpoints = api
		return s
	}
	flotilla, etcd := start(), b.newEtcd().tolerateTurns()
	etcd.launch()
	etcd.prepare("put")
	t := b.table(fmt.Sprintf("%s in %d ranges, %s clients; %s.",
		b.dataset(), ranges, b.concurrency()[1], b.periods()),
		"workload", "compared", "ops/s", "ratio", "server CPU µs/op", "errors")
	row := func(load, what string, stores [2]*store) {
		c := b.compareInTurns(stores, load, b.concurrency()...)
		t.row(load, what, c.medians(throughput), c.ratioWithInterval(throughput),
			c.medians(serverCPU), c.failures())
	}
	for _, p := range [][3]string{{"gRPC", "api", "etcd"}, {"JSON", "api-json", "etcd-json"}} {
		flotilla.protocol, etcd.protocol = p[1], p[2]
		for _, load := range orDefault(b.loads, "get", "put") {
			row(load, fmt.Sprintf("%s: Flotilla / %s", p[0], etcd.name), [2]*store{flotilla, etcd})
		}
	}
	flotilla.discard()
	etcd.discard()
	with, without := start(), start()
	with.protocol, without.protocol = "api", "api"
	with.name, with.loadFlags = "with IDs", []string{"--single-use-ids"}
	row("put", "gRPC: with a single-use ID / without", [2]*store{with, without})
	with.loadFlags = []string{"--request-ids"}
	row("put", "gRPC: with a request ID / without", [2]*store{with, without})
}

func isPublicAPI(protocol string) bool { return protocol == "api" || protocol == "api-json" }
