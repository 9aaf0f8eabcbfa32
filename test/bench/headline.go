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
	rates := &table{header: []string{"Store", "Sustained puts/s", "Times etcd", "Gets/s", "Times etcd"}}
	for _, store := range [][2]string{
		{steadyNative, steadyNative}, {steadyKeyspace, steadyKeyspace}, {"etcd", "etcd "},
	} {
		row := []string{store[0]}
		for _, phase := range []string{steadyPuts, steadyGets} {
			ratio, _, _ := strings.Cut(cell("steady", "times etcd", phase, store[1]), " ")
			row = append(row, cell("steady", "ops/s", phase, store[1]), ratio)
		}
		rates.rows = append(rates.rows, row)
	}
	afterKill := func(column string) string {
		median, _, _ := strings.Cut(cell("failover", column, "SIGKILL"), " / ")
		return median
	}
	text = fmt.Sprintf("%s\nAfter a node is killed, its ranges serve reads again in %s ms, and writes in %s ms.\nUnder full load, a continuous backup is %s seconds behind at p99.\n",
		rates.markdown(), afterKill("dense read"), afterKill("dense write"), cell("backup", "p99", "none"))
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
