package main

import (
	"cmp"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"

	"github.com/flotilla-kv/flotilla/loadtest"
)

// The ways to call Flotilla.
const (
	viaGo        = "Go client"
	viaAPI       = "API"
	viaBatch     = "API, `Batch`"
	viaJSON      = "API, JSON"
	viaNode      = "Node.js"
	viaNodeBatch = "Node.js, `Batch`"
)

// clientLoad is a row of a table.
type clientLoad struct {
	load         string
	clients      int
	via          string
	singleUseIDs bool
}

func loadNames(rows []clientLoad) (names []string) {
	for _, row := range rows {
		names = append(names, row.load)
	}
	return names
}

// withEachDataset calls measure with the rows that -loads and -clients select: first for the usual
// records, and then with the options set to large values.
func (b *bench) withEachDataset(
	small, large []clientLoad, measure func(rows []clientLoad, suffix string),
) {
	run := func(rows []clientLoad, suffix string) {
		rows = slices.DeleteFunc(rows, func(row clientLoad) bool {
			return !slices.Contains(orDefault(b.loads, row.load), row.load) ||
				!slices.Contains(orDefault(b.clients, row.clients), row.clients)
		})
		if len(rows) > 0 {
			measure(rows, suffix)
		}
	}
	run(small, "")
	b.records, b.valueSize = min(b.records, largeRecords), largeValueSize
	run(large, ", 64 KiB")
}

// apiCluster is a Flotilla cluster that also serves the public API.
type apiCluster struct {
	*store
	api []string
}

// startAPICluster starts nodes from the binaries in bin. It has this build's load tool.
func (b *bench) startAPICluster(bin, name string) *apiCluster {
	s := b.newFlotilla(bin, "flotilla", fixedRanges()...).tolerateTurns().withMemory(b.nodeMemory())
	s.Bin, s.name, s.awaitsTool = b.bin, name, true
	c := &apiCluster{s, s.addPorts("--api")}
	s.launch()
	s.presplit(cmp.Or(b.ranges, defaultRanges))
	return c
}

// use selects the client of the following loads. A gRPC client has one connection per node.
func (c *apiCluster) use(via string) {
	c.protocol, c.endpoints, c.tool, c.loadFlags = "api", c.api, nil, nil
	switch via {
	case viaGo:
		c.protocol, c.endpoints = "flotilla", c.Endpoints()
	case viaJSON:
		c.protocol = "api-json"
	case viaNode, viaNodeBatch:
		c.tool = []string{"node", "test/bench/load.js", c.b.nodeModules}
	default:
		c.loadFlags = []string{"--connections", fmt.Sprint(len(c.api))}
	}
	if via == viaBatch || via == viaNodeBatch {
		c.loadFlags = append(c.loadFlags, "--batch")
	}
}

func needsForInterfaces(b *bench) {
	if b.nodeModules != "" {
		_, err := exec.LookPath("node")
		if err == nil {
			_, err = os.Stat(filepath.Join(b.nodeModules, "@grpc", "grpc-js"))
		}
		if err != nil {
			b.Fatalf("%v: install Node.js and the packages in test/apiclients/run, or omit -node-modules", err)
		}
	}
	b.otherBuild()
}

// interfaces compares batches, JSON and calls with many keys with another build. That build gets
// plain calls in place of batches.
func interfaces(b *bench) {
	other, name := b.otherBuild()
	t := b.table(fmt.Sprintf("This build / %s, which gets plain calls in place of `Batch`. %s; %s, with %s.",
		name, b.bothDatasets(), b.periods(), b.interval()),
		"workload", "client", "clients", "ops/s", "ratio", "server CPU µs/op", "ratio", "errors")
	small := []clientLoad{
		{"get", 1, viaGo, false},
		{"get", 1, viaAPI, false},
		{"get", 256, viaBatch, false},
		{"get", 256, viaNodeBatch, false},
		{loadtest.ScanWorkload, 16, viaJSON, false},
		{loadtest.MultiGetWorkload, 16, viaAPI, false},
		{loadtest.MultiGetWorkload, 16, viaGo, false},
		{"put", 1, viaGo, false},
		{"put", 1, viaAPI, false},
		{"put", 256, viaBatch, false},
		{"put", 256, viaBatch, true},
		{"put", 256, viaNodeBatch, false},
		{loadtest.BankWorkload, 64, viaGo, false},
		{loadtest.BankWorkload, 64, viaAPI, false},
		{loadtest.InsertWorkload, 4, viaGo, false},
		{loadtest.InsertWorkload, 4, viaAPI, false},
	}
	small = slices.DeleteFunc(small, func(row clientLoad) bool {
		return row.via == viaNodeBatch && b.nodeModules == ""
	})
	large := []clientLoad{{"get", 16, viaJSON, false}}
	plain := map[string]string{viaBatch: viaAPI, viaNodeBatch: viaNode}
	b.withEachDataset(small, large, func(rows []clientLoad, suffix string) {
		this, that := b.startAPICluster(b.bin, thisBuild), b.startAPICluster(other, name)
		stores := [2]*store{this.store, that.store}
		prepareTogether(stores[:], loadNames(rows)...)
		for _, row := range rows {
			this.use(row.via)
			that.use(cmp.Or(plain[row.via], row.via))
			label, flags := row.load+suffix, []string{"--clients", fmt.Sprint(row.clients)}
			if row.singleUseIDs {
				label, flags = label+", single-use IDs", append(flags, "--single-use-ids")
			}
			c := b.compareInTurns(stores, row.load, flags...)
			t.row(label, row.via, count(row.clients), c.medians(throughput),
				c.ratioWithInterval(throughput), c.medians(serverCPU),
				c.ratioWithInterval(serverCPU), c.failures())
		}
		this.discard()
		that.discard()
	})
}
