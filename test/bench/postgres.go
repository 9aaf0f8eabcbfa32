package main

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"github.com/flotilla-kv/flotilla/loadtest"
)

// postgresSection compares Flotilla's interfaces with PostgreSQL. Each has its own cluster. Only
// the rows that name Batch measure it.
func postgresSection(b *bench) {
	t := b.table(fmt.Sprintf("Operations per second, and in parentheses the ratio to PostgreSQL. %s; %s. Server CPU time and errors follow the order of the columns.",
		b.bothDatasets(), b.periods()))
	small := []clientLoad{
		{load: "get", clients: 1},
		{load: "get", clients: 64, via: viaBatch},
		{load: "get", clients: 512, via: viaBatch},
		{load: loadtest.MultiGetWorkload, clients: 1},
		{load: loadtest.MultiGetWorkload, clients: 64},
		{load: loadtest.ScanWorkload, clients: 1},
		{load: loadtest.ScanWorkload, clients: 64},
		{load: "put", clients: 1},
		{load: "put", clients: 64, via: viaBatch},
		{load: "put", clients: 512, via: viaBatch},
		{load: loadtest.BankWorkload, clients: 1},
		{load: loadtest.BankWorkload, clients: 64, via: viaBatch},
		{load: loadtest.InsertWorkload, clients: 1},
		{load: loadtest.InsertWorkload, clients: 4},
	}
	large := []clientLoad{
		{load: "get", clients: 16}, {load: "put", clients: 1}, {load: "put", clients: 16},
	}
	b.withEachDataset(small, large, func(rows []clientLoad, suffix string) {
		postgres := b.startPostgres()
		t.header = []string{"workload", "clients", viaGo, viaAPI, viaBatch, postgres.name,
			"server CPU µs/op", "errors"}
		ways := []string{viaGo, viaAPI}
		if slices.ContainsFunc(rows, func(row clientLoad) bool { return row.via == viaBatch }) {
			ways = append(ways, viaBatch)
		}
		var stores []*store
		var clusters []*apiCluster
		for _, via := range ways {
			c := b.startAPICluster(b.bin, via)
			stores, clusters = append(stores, c.store), append(clusters, c)
		}
		stores = append(stores, postgres)
		prepareTogether(stores, loadNames(rows)...)
		postgres.postgres.sql("vacuum analyze kv")
		for i, c := range clusters {
			c.use(ways[i])
		}
		for _, row := range rows {
			measured := stores
			if row.via != viaBatch {
				measured = []*store{stores[0], stores[1], postgres}
			}
			for _, s := range stores {
				s.freeze()
			}
			results := b.measureInTurns(measured, row.load, "--clients", fmt.Sprint(row.clients))
			label := []string{row.load + suffix, count(row.clients)}
			t.row(append(label, besideLast(results)...)...)
		}
		for _, s := range stores {
			s.discard()
		}
	})
}

// besideLast formats the results of up to three interfaces, followed by PostgreSQL's.
func besideLast(results []series) []string {
	last := results[len(results)-1]
	cells := []string{"", "", "", last.median(throughput)}
	var cpu, errors []string
	for i, r := range results {
		if i < len(results)-1 {
			cells[i] = fmt.Sprintf("%s (%s)", r.median(throughput), r.ratio(last, throughput))
		}
		cpu, errors = append(cpu, r.median(serverCPU)), append(errors, r.sum(failures))
	}
	return append(cells, strings.Join(cpu, " / "), strings.Join(errors, " / "))
}

// The dataset with large values.
const largeRecords, largeValueSize = 512, 64 << 10

func (b *bench) bothDatasets() string {
	return fmt.Sprintf("%s, or %d of 64 KiB on new clusters, in %d ranges",
		b.dataset(), min(b.records, largeRecords), cmp.Or(b.ranges, defaultRanges))
}
