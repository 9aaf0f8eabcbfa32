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
	for _, store := range []string{steadyNative, steadyKeyspace} {
		rates.rows = append(rates.rows, []string{store + ", sustained",
			cell("steady", "times etcd", steadyPuts, store),
			cell("steady", "times etcd", steadyGets, store)})
	}
	rates.rows = append(rates.rows,
		[]string{steadyNative + ", 10,000 ranges", cell("range-count", "ratio", "put", "10,000 ranges"), ""},
		[]string{"Flotilla, public API over gRPC", cell("api", "ratio", "put", "gRPC"), cell("api", "ratio", "get", "gRPC")})
	continuous := fmt.Sprintf("With default flags, a closed loop sustains %s puts a second, and its median ten-second window has a p99 latency of %s ms.\nAn open loop at 70%% of that rate has a p99 of %s ms.\n",
		cell("soak", "ops/s", steadyPuts), cell("soak", "p99 ms", steadyPuts),
		cell("soak", "p99 ms", soakPaced))
	median, worst, _ := strings.Cut(cell("failover", "dense write", "SIGKILL"), " / ")
	text = fmt.Sprintf("%s\n%sUnder a light load, a killed node's active ranges accept writes again after a median of %s ms, and %s ms in the worst run.\n",
		rates.markdown(), continuous, median, worst)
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
