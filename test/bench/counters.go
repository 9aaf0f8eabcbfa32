package main

import (
	"fmt"
	"slices"

	"github.com/flotilla-kv/flotilla/loadtest"
)

// counterReads is how often per second a reader reads the counters beside the transactions.
const counterReads = 100

// counters compares transactions that add to two counters in different ranges with the same
// transactions without counters. With -beside other, it compares the latter with another build
// instead, whose nodes get this build's load tool.
func counters(b *bench) {
	bins, names := [2]string{b.bin, b.bin}, [2]string{"Two counters", "none"}
	number := [2]string{"--counters=2", "--counters=0"}
	besideRelease := slices.Contains(b.beside, besideOther)
	if besideRelease {
		bins[1], names[1] = b.otherBuild()
		names[0], number[0] = "Without counters, this build", number[1]
	}
	clusters := [2]*apiCluster{
		b.startAPICluster(bins[0], names[0]), b.startAPICluster(bins[1], names[1]),
	}
	stores := [2]*store{clusters[0].store, clusters[1].store}
	prepareTogether(stores[:], loadtest.ObjectsWorkload)
	clients := fmt.Sprint("--clients=", orDefault(b.clients, 64)[0])
	t := b.table(fmt.Sprintf("%s / %s. %s in %d ranges, %s; %s, with %s.",
		names[0], names[1], b.dataset(), b.ranges, clients, b.periods(), b.interval()),
		"measured", "client", "beside it", "ops/s", "ratio", "server CPU µs/op", "errors")
	row := func(load, via, beside string, flags ...string) {
		c := b.compareInTurns(stores, load, flags...)
		t.row(load, via, beside, c.medians(throughput), c.ratioWithInterval(throughput),
			c.medians(serverCPU), c.failures())
		stores[0].stopSidecars()
		stores[1].stopSidecars()
	}
	use := func(via string) {
		for i, c := range clusters {
			c.use(via)
			c.loadFlags = append(c.loadFlags, number[i])
		}
	}
	for _, via := range b.vias() {
		use(via)
		row(loadtest.ObjectsWorkload, via, "", clients)
	}
	if besideRelease || !slices.Contains(b.parts, "reads") {
		return
	}
	use(viaGo)
	for _, s := range stores { // an open loop makes up for the other store's turns
		s.startSidecar(loadtest.CountersWorkload, fmt.Sprint("--rate=", counterReads/2))
	}
	row(loadtest.ObjectsWorkload, viaGo, fmt.Sprint(counterReads, " reads/s of the counters"), clients)
	for i, c := range clusters {
		c.use(viaGo)
		c.startSidecar(loadtest.ObjectsWorkload, clients, number[i])
	}
	row(loadtest.CountersWorkload, viaGo, "the transactions", "--clients=1")
}

// vias returns the clients that -protocols selects.
func (b *bench) vias() (vias []string) {
	names := map[string]string{"flotilla": viaGo, "api": viaAPI, "api-json": viaJSON}
	for _, protocol := range b.protocols {
		if names[protocol] == "" {
			b.Fatalf("this section does not support %s: choose -protocols from flotilla, api and api-json", protocol)
		}
		vias = append(vias, names[protocol])
	}
	return vias
}
