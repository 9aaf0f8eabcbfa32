package main

import (
	"fmt"
	"slices"

	"github.com/flotilla-kv/flotilla/loadtest"
)

// counterReads is how often per second a reader reads the counters beside the transactions.
const counterReads = 100

// counters compares transactions that add to two counters in different ranges with the same
// transactions without counters.
func counters(b *bench) {
	clusters := [2]*apiCluster{
		b.startAPICluster(b.bin, "two counters"), b.startAPICluster(b.bin, "no counters"),
	}
	stores := [2]*store{clusters[0].store, clusters[1].store}
	prepareTogether(stores[:], loadtest.ObjectsWorkload)
	clients := fmt.Sprint("--clients=", orDefault(b.clients, 64)[0])
	t := b.table(fmt.Sprintf("With two counters / without. %s in %d ranges, %s; %s, with %s.",
		b.dataset(), b.ranges, clients, b.periods(), b.interval()),
		"measured", "client", "beside it", "ops/s", "ratio", "server CPU µs/op", "errors")
	row := func(load, via, beside string, flags ...string) {
		c := b.compareInTurns(stores, load, flags...)
		t.row(load, via, beside, c.medians(throughput), c.ratioWithInterval(throughput),
			c.medians(serverCPU), c.failures())
		stores[0].stopSidecars()
		stores[1].stopSidecars()
	}
	number := [2]string{"--counters=2", "--counters=0"}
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
	if !slices.Contains(b.parts, "reads") {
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
