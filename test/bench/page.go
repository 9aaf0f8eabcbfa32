package main

import (
	"errors"
	"fmt"
	"math"
	"os"
	"slices"
	"strconv"
	"strings"
)

// The files that -write changes, and their blocks that are not sections.
const (
	pagePath, originBlock     = "docs/reference/benchmarks.md", "origin"
	readmePath, headlineBlock = "README.md", "headline"
)

// table is a Markdown table with a caption.
type table struct {
	caption string
	header  []string
	rows    [][]string
	logf    func(format string, args ...any)
}

// row adds a row and logs it, so that a long run shows its results early.
func (t *table) row(cells ...string) {
	t.rows = append(t.rows, cells)
	t.logf("| %s |", strings.Join(cells, " | "))
}

func (t *table) dropColumn(name string) {
	i := slices.Index(t.header, name)
	t.header = slices.Delete(t.header, i, i+1)
	for row, cells := range t.rows {
		t.rows[row] = slices.Delete(cells, i, i+1)
	}
}

func (t *table) markdown() string {
	line := func(cells []string) string { return "| " + strings.Join(cells, " | ") + " |\n" }
	text := line(t.header) + strings.Repeat("|---", len(t.header)) + "|\n"
	for _, row := range t.rows {
		text += line(row)
	}
	return text
}

// render formats a section's tables and its command. It returns "" if there are no rows.
func render(tables []*table, command string, failed bool) string {
	source := " `" + command + "`"
	if failed {
		source += " **The run ended early, so rows are missing.**"
	}
	var parts []string
	for _, t := range tables {
		if len(t.rows) > 0 {
			parts, source = append(parts, t.caption+source+"\n\n"+t.markdown()), ""
		}
	}
	return strings.Join(parts, "\n")
}

// cutBlock divides a text around what lies between a block's markers.
func cutBlock(text, name string) (before, block, after string, err error) {
	begin, end := "<!-- bench:"+name+" -->\n", "<!-- /bench:"+name+" -->\n"
	before, rest, _ := strings.Cut(text, begin)
	block, after, found := strings.Cut(rest, end)
	if !found {
		return "", "", "", fmt.Errorf("no markers for %s: add the lines\n%s%s", name, begin, end)
	}
	return before + begin, block, end + after, nil
}

// withBlocks returns a file's text with new contents in the given blocks.
func withBlocks(path string, blocks map[string]string) (string, error) {
	contents, err := os.ReadFile(path)
	if err != nil {
		return "", err
	}
	text := string(contents)
	for name, block := range blocks {
		before, _, after, err := cutBlock(text, name)
		if err != nil {
			return "", fmt.Errorf("%s: %w", path, err)
		}
		text = before + block + after
	}
	return text, nil
}

// checkMarkers fails if the page or the README has no place for a result.
func checkMarkers(page []section) error {
	blocks := map[string]string{originBlock: ""}
	for _, s := range page {
		blocks[s.name] = ""
	}
	_, pageErr := withBlocks(pagePath, blocks)
	_, readmeErr := withBlocks(readmePath, map[string]string{headlineBlock: ""})
	return errors.Join(pageErr, readmeErr)
}

// number formats a measurement with at least three significant digits, or two decimals below 1.
func number(x float64) string {
	switch size := math.Abs(x); {
	case math.IsNaN(x) || math.IsInf(x, 0):
		return "n/a"
	case size < 10:
		return fmt.Sprintf("%.2f", x)
	case size < 100:
		return fmt.Sprintf("%.1f", x)
	}
	return count(int(math.Round(x)))
}

// count formats an integer with thousands separators.
func count(n int) string {
	if -1000 < n && n < 1000 {
		return strconv.Itoa(n)
	}
	return fmt.Sprintf("%s,%03d", count(n/1000), max(n, -n)%1000)
}
