package main

import (
	"fmt"
	"slices"
	"strings"
)

// headline returns the README's figures. It reads them from the page, so that they cannot differ.
func headline(page string) (text string, err error) {
	cell := func(section, column string, row ...string) string {
		_, tables, _, _ := cutBlock(page, section)
		value := findCell(tables, column, row)
		if value == "" && err == nil {
			err = fmt.Errorf("the README needs the column %q of the row %q in section %s", column, row, section)
		}
		return value
	}
	// Runs in turns give reliable ratios, but their absolute rates exceed a continuous run's.
	rates := &table{header: []string{"Throughput, times etcd's", "Puts", "Gets"}}
	ratio := func(section, column string, row ...string) string {
		median, _, _ := strings.Cut(cell(section, column, row...), " (")
		return median
	}
	for _, store := range []string{steadyNative, steadyKeyspace} {
		rates.rows = append(rates.rows, []string{store + ", sustained",
			ratio("steady", "times etcd", steadyPuts, store),
			ratio("steady", "times etcd", steadyGets, store)})
	}
	rates.rows = append(rates.rows,
		[]string{steadyNative + ", 10,000 ranges", ratio("range-count", "ratio", "put", "10,000 ranges"), ""},
		[]string{"Flotilla, public API over gRPC", ratio("api", "ratio", "put", "gRPC"), ratio("api", "ratio", "get", "gRPC")})
	afterKill := func(column string) string {
		median, _, _ := strings.Cut(cell("failover", column, "SIGKILL"), " / ")
		return median
	}
	continuous := fmt.Sprintf("In a continuous run with default flags and 30%% of the machine's memory for each node, the cluster sustains %s puts a second, with a p99 latency of %s ms.\nEach node uses up to %s MB of memory, mostly caches and garbage, and %s MB of disk, which includes ten minutes of overwritten values.\n",
		cell("soak", "ops/s", steadyPuts), cell("soak", "p99 ms", steadyPuts),
		cell("soak", "result", soakMemory), cell("soak", "result", soakDisk))
	text = fmt.Sprintf("%s\n%sWith 1,000 ranges and a light load, the ranges in use on a killed node serve reads again in %s ms, and writes in %s ms.\nUnder full load, a continuous backup is %s seconds behind at p99.\n",
		rates.markdown(), continuous, afterKill("dense read"), afterKill("dense write"),
		cell("backup", "p99", "none"))
	return text, err
}

// findCell returns a cell of the first row that has the column, and whose first cells begin with
// the given texts. It returns "" if there is none.
func findCell(tables, column string, row []string) string {
	var header []string
	for line := range strings.Lines(tables) {
		cells := strings.Split(strings.TrimSuffix(strings.TrimPrefix(line, "| "), " |\n"), " | ")
		switch i := slices.Index(header, column); {
		case !strings.HasPrefix(line, "|"):
			header = nil
		case header == nil:
			header = cells
		case i >= 0 && len(cells) == len(header) &&
			slices.EqualFunc(cells[:len(row)], row, strings.HasPrefix):
			return cells[i]
		}
	}
	return ""
}
