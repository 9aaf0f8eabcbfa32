package main

import (
	"fmt"
	"math"
	"os"
	"os/exec"
	"strconv"
	"strings"
	"time"

	"github.com/flotilla-kv/flotilla/loadtest"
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

// render formats a section's tables and their origin. It returns "" if there are no rows.
func render(tables []*table, command, origin string, failed bool) string {
	var text strings.Builder
	source := fmt.Sprintf(" `%s`, %s.", command, origin)
	if failed {
		source += " **The run ended early, so rows are missing.**"
	}
	line := func(cells []string) { fmt.Fprintf(&text, "| %s |\n", strings.Join(cells, " | ")) }
	for _, t := range tables {
		if len(t.rows) == 0 {
			continue
		}
		if text.Len() > 0 {
			text.WriteString("\n")
		}
		text.WriteString(t.caption + source + "\n\n")
		source = ""
		line(t.header)
		text.WriteString(strings.Repeat("|---", len(t.header)) + "|\n")
		for _, row := range t.rows {
			line(row)
		}
	}
	return text.String()
}

// updatePage replaces the text between a section's markers.
func updatePage(path, name, text string) error {
	page, err := os.ReadFile(path)
	if err != nil {
		return err
	}
	begin, end := "<!-- bench:"+name+" -->\n", "<!-- /bench:"+name+" -->\n"
	before, rest, _ := strings.Cut(string(page), begin)
	_, after, found := strings.Cut(rest, end)
	if !found {
		return fmt.Errorf("%s has no markers for section %s: add the lines\n%s%s", path, name, begin, end)
	}
	return os.WriteFile(path, []byte(before+begin+text+end+after), 0o644)
}

// describeOrigin returns the commit, date and machine of this run. Changes to the page itself do
// not count as uncommitted changes.
func describeOrigin(page string) string {
	commit := "unknown"
	if out, err := exec.Command("git", "rev-parse", "--short=7", "HEAD").Output(); err == nil {
		commit = strings.TrimSpace(string(out))
		if exec.Command("git", "diff", "--quiet", "HEAD", "--", ".", ":!"+page).Run() != nil {
			commit += " with uncommitted changes"
		}
	}
	e := loadtest.DescribeEnvironment(commit, nil)
	kib, _ := strconv.ParseFloat(strings.TrimSuffix(e.Memory, " kB"), 64)
	system, _, _ := strings.Cut(e.OS, "-")
	return fmt.Sprintf("commit %s, %s; %d cores (%s), %.0f GiB, %s, %s",
		commit, time.Now().Format(time.DateOnly), e.CPUs, e.CPUModel, kib/(1<<20), system, e.Go)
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
