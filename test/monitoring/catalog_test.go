// Package monitoring generates and checks the alert rules and the dashboard in deploy/monitoring,
// and the runbook in docs/operate/monitoring.md:
//
//	go test ./test/monitoring -update
//
// The list of metrics comes from docs/reference/metrics.md, which a test in server/metrics keeps
// equal to the source.
package monitoring

import (
	"errors"
	"flag"
	"fmt"
	"os"
	"regexp"
	"slices"
	"strings"
	"testing"
)

var update = flag.Bool("update", false, "regenerate deploy/monitoring and the runbook")

const root = "../../"

// A metric is one row of the metrics reference.
type metric struct {
	section, name, kind, unit, help string
	labels                          []string
}

type catalog []metric

func read(t *testing.T, path string) string {
	t.Helper()
	text, err := os.ReadFile(root + path)
	if err != nil {
		t.Fatal(err)
	}
	return string(text)
}

// checkGenerated fails if a file differs from want, or rewrites it with -update.
func checkGenerated(t *testing.T, path, want string) {
	t.Helper()
	if *update {
		if err := os.WriteFile(root+path, []byte(want), 0o644); err != nil {
			t.Fatal(err)
		}
	} else if read(t, path) != want {
		t.Errorf("%s is stale: run go test ./test/monitoring -update", path)
	}
}

func readCatalog(t *testing.T) catalog {
	t.Helper()
	var all catalog
	var section string
	row := regexp.MustCompile("^\\| `(\\w+)` \\| (gauge|counter|histogram|summary) \\| (.*) \\|\n")
	for line := range strings.Lines(read(t, "docs/reference/metrics.md")) {
		if title, ok := strings.CutPrefix(line, "## "); ok {
			section = strings.TrimSpace(title)
		} else if found := row.FindStringSubmatch(line); found != nil {
			m := metric{section: section, name: found[1], kind: found[2], help: found[3]}
			if cells := strings.SplitN(found[3], " | ", 2); len(cells) == 2 {
				m.labels, m.help = words.FindAllString(cells[0], -1), cells[1]
				m.unit = unitOf(strings.TrimSuffix(m.name, "_total"))
			}
			all = append(all, m)
		}
	}
	if len(all) < 100 {
		t.Fatalf("only %d metrics found", len(all))
	}
	return all
}

// unitOf derives a metric's unit from its name.
func unitOf(name string) string {
	for _, u := range []struct{ suffix, unit string }{
		{"_cpu_seconds_per_second", "seconds per second"},
		{"_bytes_per_second", "bytes per second"}, {"_seconds", "seconds"}, {"_bytes", "bytes"},
	} {
		if strings.HasSuffix(name, u.suffix) {
			return u.unit
		}
	}
	return "number"
}

// labelsOf returns the labels of a series, including those that Prometheus adds.
func (c catalog) labelsOf(series string) ([]string, bool) {
	target := []string{"job", "instance"}
	for _, m := range c {
		switch histogram := m.kind == "histogram"; {
		case histogram && series == m.name+"_bucket":
			return slices.Concat(target, m.labels, []string{"le"}), true
		case histogram && (series == m.name+"_sum" || series == m.name+"_count"),
			!histogram && series == m.name:
			return slices.Concat(target, m.labels), true
		}
	}
	return target, series == "up"
}

var (
	words     = regexp.MustCompile(`\w+`)
	grouping  = regexp.MustCompile(`\b(?:by|on|without|ignoring) \(([^)]*)\)`)
	notSeries = regexp.MustCompile(`\[[^\]]*\]|\w+\(|\b(?:sum|min|max|count|and|or|unless|bool)\b`)
	selector  = regexp.MustCompile(`\b([a-zA-Z_]\w*)(\{[^}]*\})?`)
	matcher   = regexp.MustCompile(`(\w+)(?:=~|!~|!=|=)"([^"]*)"`)
	templated = regexp.MustCompile(`\{\{ ?(?:\$labels\.)?(\w+) ?\}\}`)
)

// check returns an error if expr, or the legend or summary that describes its result, uses a metric
// or label that nodes do not export. It expects the spelling "sum by (job) (...)", and leaves
// syntax errors to promtool.
func (c catalog) check(expr, description string) error {
	var errs []error
	var available, used []string
	bare := notSeries.ReplaceAllString(grouping.ReplaceAllString(expr, " "), " ")
	for _, s := range selector.FindAllStringSubmatch(bare, -1) {
		labels, ok := c.labelsOf(s[1])
		if !ok {
			errs = append(errs, fmt.Errorf("nodes export no metric %s", s[1]))
		}
		available = append(available, labels...)
		for _, m := range matcher.FindAllStringSubmatch(s[2], -1) {
			if !slices.Contains(labels, m[1]) {
				errs = append(errs, fmt.Errorf("%s has no label %s", s[1], m[1]))
			}
		}
	}
	for _, g := range grouping.FindAllStringSubmatch(expr, -1) {
		used = append(used, words.FindAllString(g[1], -1)...)
	}
	for _, l := range templated.FindAllStringSubmatch(description, -1) {
		used = append(used, l[1])
	}
	for _, l := range used {
		if !slices.Contains(available, l) {
			errs = append(errs, fmt.Errorf("no metric in the expression has the label %s", l))
		}
	}
	return errors.Join(errs...)
}

func TestUnknownMetricsAndLabelsAreFound(t *testing.T) {
	c := readCatalog(t)
	for _, bad := range []struct{ expr, description, want string }{
		{`rate(flotilla_request_total[5m])`, "", "no metric flotilla_request_total"},
		{`up == 0 or flotila_ready == 0`, "", "no metric flotila_ready"},
		{`flotilla_request_seconds`, "", "no metric flotilla_request_seconds"},
		{`flotilla_ready{code="ok"} + flotilla_requests_total`, "", "has no label code"},
		{`sum by (job, peer) (flotilla_ready)`, "", "the label peer"},
		{`flotilla_ready`, "{{ $labels.node }}", "the label node"},
		{`flotilla_ready`, "{{verb}}", "the label verb"},
	} {
		err := c.check(bad.expr, bad.description)
		if err == nil || !strings.Contains(err.Error(), bad.want) {
			t.Errorf("%s %s: got %v, want %q", bad.expr, bad.description, err, bad.want)
		}
	}
}

// A matcher with a misspelled value is valid, and its alert never fires.
func TestLabelValuesInAlertsAreInTheSource(t *testing.T) {
	sources := map[string]string{
		"code":     read(t, "proto/kv/names.go"),
		"severity": read(t, "server/internal/alarm/alarm.go"),
		"name":     read(t, "internal/finding/finding.go") + read(t, "server/auth/alarms.go"),
		"result":   read(t, "ranges/consistency.go"),
	}
	for _, a := range alerts() {
		for _, m := range matcher.FindAllStringSubmatch(a.expr, -1) {
			for value := range strings.SplitSeq(m[2], "|") {
				if m[1] != "job" && !strings.Contains(sources[m[1]], `"`+value+`"`) {
					t.Errorf("%s: the label %s never has the value %q", a.name, m[1], value)
				}
			}
		}
	}
}
