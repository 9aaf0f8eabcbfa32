package main

import (
	"io"
	"math"
	"os"
	"path/filepath"
	"reflect"
	"slices"
	"strings"
	"testing"
	"time"
)

func TestMedian(t *testing.T) {
	for want, values := range map[float64][]float64{7: {7}, 2: {900, 1, 2}, 2.5: {4, 1, 3, 2}} {
		if got := median(values); got != want {
			t.Errorf("median(%v) = %v, want %v", values, got, want)
		}
	}
}

// The expected ranks and confidence levels follow from the binomial distribution.
func TestMedianInterval(t *testing.T) {
	for _, c := range []struct{ n, low, high, confidence float64 }{
		{1, 1, 1, 0}, {5, 1, 5, 0.9375}, {6, 1, 6, 0.9688}, {9, 2, 8, 0.9609}, {20, 6, 15, 0.9586},
		{100, 40, 61, 0.9648},
	} {
		var values []float64
		for v := c.n; v > 0; v-- {
			values = append(values, v)
		}
		low, high, confidence := medianInterval(values)
		if low != c.low || high != c.high || math.Abs(confidence-c.confidence) > 1e-4 {
			t.Errorf("got %v to %v at %v, want %+v", low, high, confidence, c)
		}
	}
}

func TestCaptionSaysWhetherAnIntervalOmitsOutliers(t *testing.T) {
	for runs := 2; runs <= 20; runs++ {
		c := comparison{{}, {}}
		for run := 1; run <= runs; run++ {
			c[0].add(throughput, float64(run))
			c[1].add(throughput, 1)
		}
		b := &bench{options: &options{runs: runs}}
		cell, caption := c.ratioWithInterval(throughput), b.interval()
		if strings.Contains(cell, "(1.00 to") != strings.Contains(caption, "lowest") {
			t.Errorf("ratios from 1 to %d give %q, with %q", runs, cell, caption)
		}
	}
}

func TestComparisonAlternatesAndResistsDriftAndAnOutlier(t *testing.T) {
	a, b := &store{protocol: "a"}, &store{protocol: "b"}
	order := ""
	c := compare(9, [2]*store{a, b}, func(s *store, m series) {
		order += s.protocol
		speed := float64(100 * (1 + len(m[throughput]))) // the machine gets faster with every pair
		if s == a && len(m[throughput]) != 4 {
			speed *= 2
		}
		m.add(throughput, speed)
	})
	if want := "abbaabbaabbaabbaab"; order != want {
		t.Errorf("order %s, want %s", order, want)
	}
	if got, want := c.ratioWithInterval(throughput), "2.00"; got != want {
		t.Errorf("got %s, want %s", got, want)
	}
}

func TestNumber(t *testing.T) {
	for want, x := range map[string]float64{
		"0.25": 0.254, "12.3": 12.34, "999": 999.4, "1,000": 999.6, "1,020,003": 1020003,
		"-1,500": -1500, "n/a": math.Inf(1),
	} {
		if got := number(x); got != want {
			t.Errorf("number(%v) = %s, want %s", x, got, want)
		}
	}
}

func TestRender(t *testing.T) {
	empty := &table{caption: "Empty.", header: []string{"x"}}
	full := &table{caption: "Full.", header: []string{"a", "b"}, rows: [][]string{{"1", "2"}}}
	const want = "Full. `cmd`\n\n| a | b |\n|---|---|\n| 1 | 2 |\n"
	if got := render([]*table{empty, full}, "cmd", false); got != want {
		t.Errorf("got %q, want %q", got, want)
	}
	if got := render([]*table{full}, "cmd", true); !strings.Contains(got, "ended early") {
		t.Errorf("a failed run is not marked: %q", got)
	}
	if got := render([]*table{empty}, "cmd", true); got != "" {
		t.Errorf("a run without rows rendered %q", got)
	}
}

func TestWithBlocksChangesOnlyItsBlocks(t *testing.T) {
	page := func(text string) string {
		return "intro\n<!-- bench:a-b -->\nkept\n<!-- /bench:a-b -->\n<!-- bench:a -->\n" + text +
			"<!-- /bench:a -->\n<!-- bench:open -->\nend\n"
	}
	path := filepath.Join(t.TempDir(), "page.md")
	if err := os.WriteFile(path, []byte(page("old\n")), 0o600); err != nil {
		t.Fatal(err)
	}
	for name, ok := range map[string]bool{"a": true, "missing": false, "open": false} {
		got, err := withBlocks(path, map[string]string{name: "new\n"})
		if (err == nil) != ok || ok && got != page("new\n") {
			t.Errorf("block %s: error %v, page:\n%s", name, err, got)
		}
	}
}

func TestThePageHasMarkersForEverySection(t *testing.T) {
	t.Chdir("../..")
	if err := checkMarkers(pageSections()); err != nil {
		t.Error(err)
	}
}

func TestParseToolReport(t *testing.T) {
	const report = "  Requests/sec:\t10\n  50% in 1 secs.\n  99% in 2 secs.\n\n" +
		"  Requests/sec:\t2500.5\n  50% in 0.004 secs.\n  99% in 0.25 secs.\n  99.9% in 0.5 secs.\n"
	got := series{}
	err := parseToolReport(strings.Split(report, "\n"), got)
	if want := (series{throughput: {2500.5}, p50: {4}, p99: {250}}); !reflect.DeepEqual(got, want) {
		t.Errorf("got %v (%v), want %v", got, err, want)
	}
	for _, bad := range []string{"", report + "Error distribution:", report + "Requests/sec: 1"} {
		if parseToolReport(strings.Split(bad, "\n"), series{}) == nil {
			t.Errorf("accepted %q", bad)
		}
	}
}

func TestParse(t *testing.T) {
	o, err := parse([]string{"peers", "watch", "-clients", "1 64", "-etcd", "x", "-write"}, io.Discard)
	if err != nil || len(o.sections) != 2 || !slices.Equal(o.sizes, []string{"-clients", "1,64"}) {
		t.Errorf("got %+v, %v", o, err)
	}
	for _, bad := range []string{
		"", "nope", "-write all", "all -runs 0", "all -duration 0s", "all -loads nope", "all -clients 0",
		"large -beside nope", "scale -nodes 6,3", "scale -nodes 2", "scale -cpu 0.01", "memory -memory -1",
		"overload -links nope", "overload -multiples 0", "overload -multiples NaN",
		"soak -gc-window 0s", "expiry -write", "all -write -bin x", "all -write -data x", "all -write -profile x",
	} {
		if _, err := parse(strings.Fields(bad), io.Discard); err == nil {
			t.Errorf("accepted %q", bad)
		}
	}
}

func TestAFailedSectionIsCleanedUp(t *testing.T) {
	for name, fail := range map[string]func(*bench){
		"fatal":   func(b *bench) { b.Fatal("broken") },
		"panic":   func(*bench) { median(nil) },
		"timeout": func(b *bench) { b.sleep(time.Hour) },
	} {
		b, cleaned := &bench{name: name}, false
		b.execute(t.Context(), time.Millisecond, func(b *bench) {
			b.Cleanup(func() { cleaned = true })
			fail(b)
		})
		if !b.failed || !cleaned {
			t.Errorf("%s: failed %v, cleaned up %v", name, b.failed, cleaned)
		}
	}
}
