package loadtest

import (
	"encoding/json"
	"fmt"
	"io"
	"maps"
	"slices"
	"strconv"
	"strings"
)

// Reporter receives the progress and the result of a run. Its methods are called
// from one goroutine.
type Reporter interface {
	// Begin is called once, before the first operation.
	Begin(c *Config)
	// Second is called once per Config.ReportEvery for each operation of the workload.
	Second(s Second)
	// End is called once, at the end.
	End(r *Result)
}

// JSONReporter writes one JSON object per line: the per-second reports, then the result.
type JSONReporter struct {
	Encoder  *json.Encoder
	Announce bool
}

// Begin writes a line of type "begin" if Announce is set.
func (j JSONReporter) Begin(*Config) {
	if j.Announce {
		_ = j.Encoder.Encode(map[string]string{"type": "begin"})
	}
}

// Second writes a line. A closed pipe does not stop the run.
func (j JSONReporter) Second(s Second) { _ = j.Encoder.Encode(s) }

// End writes the result.
func (j JSONReporter) End(r *Result) { _ = j.Encoder.Encode(r) }

// TableReporter writes human-readable tables.
type TableReporter struct {
	Out   io.Writer
	lines int
	note  string
}

const (
	headerEvery = 20
	// shownRanges is the number of ranges listed, longest gap first.
	shownRanges = 5
)

// Begin writes the parameters of the run.
func (t *TableReporter) Begin(c *Config) {
	loop := "closed loop"
	t.note = "ms, closed loop"
	if c.Rate > 0 {
		loop = fmt.Sprintf("open loop, %g op/s", c.Rate)
		t.note = "ms, from intended start"
	}
	t.printf("%s   %s, %d clients, %d records, values of %d B, %s, seed %d\n",
		c.Workload.Name, loop, c.Clients, c.Records, c.ValueSize, c.distribution(), c.Seed)
	if c.Warmup > 0 {
		t.printf("warming up for %v (not measured)\n", c.Warmup)
	}
}

const lineFormat = "%8s %7s %9s %9s %8s %8s %8s %8s %8s  %s\n"

// Second writes a line, with a header above every 20 lines.
func (t *TableReporter) Second(s Second) {
	if t.lines%headerEvery == 0 {
		t.header("elapsed", "cum/s", "max", "op  ("+t.note+")")
	}
	t.lines++
	t.printf(lineFormat, fmt.Sprintf("%.1fs", s.Elapsed), strconv.FormatInt(s.Errors, 10),
		rate(s.PerSecond), rate(s.CumulativeOps), short(s.P50), short(s.P95), short(s.P99),
		short(s.P999), short(s.Max), s.Operation)
}

func (t *TableReporter) header(first, fourth, ninth, last string) {
	t.printf(lineFormat, first, "errors", "ops/s", fourth, "p50", "p95", "p99", "p99.9",
		ninth, last)
}

// End writes totals, errors, gaps and CPU time.
func (t *TableReporter) End(r *Result) {
	t.printf("\n")
	t.header("count", "mean", "max", "total  ("+t.note+")")
	for _, o := range append(slices.Clone(r.Operations), r.Total) {
		if o.Operation == r.Total.Operation && (len(r.Operations) == 1 || r.Watch != nil) {
			break
		}
		t.printf(lineFormat, strconv.FormatInt(o.Count, 10), strconv.FormatInt(o.Errors, 10),
			rate(o.PerSecond), short(o.Mean), short(o.P50), short(o.P95), short(o.P99),
			short(o.P999), short(o.Max), o.Operation)
	}
	t.printf("\n")
	t.failures(r)
	t.transactions(r)
	t.watch(r.Watch)
	t.availability(&r.Availability)
	if r.CPU != nil {
		t.cpu(r.CPU)
	}
	t.printf("result    %s  %s op/s over %.1f s, %s loop, %d clients, seed %d, commit %s\n",
		r.Workload, rate(r.Total.PerSecond), r.Seconds, r.Loop, r.Clients, r.Seed,
		r.Environment.Commit)
}

func (t *TableReporter) transactions(r *Result) {
	if x := r.Transactions; x != nil {
		t.printf("txn       %.3f runs per commit", x.RunsPerCommit)
		if x.AcrossRanges != nil {
			t.printf(", %.0f %% over several ranges", 100**x.AcrossRanges)
		}
		t.printf("\n")
	}
	if x := r.Tree; x != nil && x.Wrong != "" {
		t.printf("WRONG     %s\n", x.Wrong)
	} else if x != nil {
		t.printf("tree      %d files in %d directories, each with one entry and one inode\n", x.Files, x.Directories)
	}
	if b := r.Bank; b != nil {
		t.printf("bank      %d accounts held %d in each of %d snapshots (mean %s ms)\n", b.Accounts,
			b.Total, b.Snapshots, short(b.SnapshotMillis))
		t.kinds("snapshots", b.SnapshotErrors, nil)
		if b.Wrong != "" {
			t.printf("WRONG     %s\n", b.Wrong)
		}
	}
}

func (t *TableReporter) watch(w *WatchResult) {
	if w == nil || w.Watchers == 0 {
		return
	}
	what := "one key"
	if w.Span {
		what = "all records"
	}
	t.printf("watch     %d watchers of %s over %d connections, established after %s ms\n", w.Watchers,
		what, w.Connections, short(w.BeginMillis))
	t.printf("          %d of %d changes arrived once and in order\n", w.Delivered, w.Expected)
	if w.Compactions > 0 {
		t.printf("          the history was compacted %d times\n", w.Compactions)
	}
	if w.ServerMicros != nil {
		t.printf("          servers: %s µs per event, including the write\n",
			short(*w.ServerMicros))
	}
	if m := w.Memory; m != nil {
		const mb = 1e6
		t.printf("          servers: %s MB before, %s MB with all watchers, %s MB at the end\n",
			short(float64(m.Before)/mb), short(float64(m.Watching)/mb), short(float64(m.End)/mb))
	}
	if w.Wrong != "" {
		t.printf("WRONG     %s\n", w.Wrong)
	}
}

func (t *TableReporter) failures(r *Result) {
	t.kinds("errors", r.Total.ErrorKinds, r.ErrorExamples)
	t.kinds("warm-up", r.WarmupErrors, r.ErrorExamples)
	if text, ok := r.ErrorExamples["ranges-unknown"]; ok {
		t.printf("ranges    could not be listed: %s\n", brief(text))
	}
	if m := r.Total.Missing; m > 0 {
		t.printf("missing   %d reads found nothing: load with the same --records and keys first\n", m)
	}
	if r.NeverStarted > 0 {
		t.printf("overload  %d operations were due but never started because no client was free: the store is slower than --rate, or there are too few --clients\n", r.NeverStarted)
	}
}

func (t *TableReporter) kinds(title string, kinds map[string]int64, examples map[string]string) {
	for _, kind := range slices.Sorted(maps.Keys(kinds)) {
		t.printf("%-9s %d %s", title, kinds[kind], kind)
		if text := examples[kind]; text != "" {
			t.printf(", first: %s", brief(text))
		}
		t.printf("\n")
	}
}

func (t *TableReporter) availability(a *Availability) {
	t.printf("gap       %s ms without a success, at %.1f s (mean interval %s ms)\n",
		short(a.Overall.Millis), a.Overall.AtSecond, short(a.Overall.MeanMillis))
	if len(a.Operations) > 1 {
		for _, name := range slices.Sorted(maps.Keys(a.Operations)) {
			t.gap("  of "+name, a.Operations[name])
		}
	}
	what := "buckets of keys (the store's ranges are not known)"
	if a.RangesKnown {
		what = fmt.Sprintf("ranges (%d at the start, not known at the end)", a.RangesAtStart)
		if a.RangesAtEnd > 0 {
			what = fmt.Sprintf("ranges (%d at the start, %d at the end)", a.RangesAtStart,
				a.RangesAtEnd)
		}
	}
	t.printf("          longest by %s:\n", what)
	for i, r := range a.Ranges {
		if i == shownRanges {
			break
		}
		name := "  bucket"
		if r.Range != 0 {
			name = "  " + r.Range.String()
		}
		if r.Changed {
			name += " (changed)"
		}
		t.gap(name+" from "+r.Start, r.Gap)
	}
}

func (t *TableReporter) gap(name string, g Gap) {
	t.printf("          %-38s %9s ms at %6.1f s, %d successes, mean interval %s ms\n",
		name, short(g.Millis), g.AtSecond, g.Successes, short(g.MeanMillis))
}

func (t *TableReporter) cpu(c *CPU) {
	servers := "not measured (--server-pids)"
	switch {
	case len(c.MissingPIDs) > 0:
		servers = fmt.Sprintf("unknown, processes %v did not run throughout", c.MissingPIDs)
	case c.ServerMicros != nil:
		servers = fmt.Sprintf("%.1f µs/op (%.2f cores)", *c.ServerMicros, c.ServerCores)
	}
	t.printf("cpu       servers %s; this tool %.1f µs/op (%.2f cores)\n",
		servers, c.ClientMicros, c.ClientCores)
}

func (t *TableReporter) printf(format string, args ...any) {
	_, _ = fmt.Fprintf(t.Out, format, args...) // a closed pipe does not stop the run
}

// short formats a number with about three significant digits.
func short(x float64) string {
	switch {
	case x == 0:
		return "0"
	case x < 10:
		return strconv.FormatFloat(x, 'f', 2, 64)
	case x < 100:
		return strconv.FormatFloat(x, 'f', 1, 64)
	default:
		return strconv.FormatFloat(x, 'f', 0, 64)
	}
}

func rate(x float64) string { return strconv.FormatFloat(x, 'f', 0, 64) }

// brief shortens the text of an error to one line. The JSON output has the full text.
func brief(text string) string {
	const shown = 200
	if len(text) <= shown {
		return text
	}
	return strings.ToValidUTF8(text[:shown], "") + "…"
}

// quoted formats a range's start key.
func quoted(key []byte) string {
	const shown = 24
	if len(key) == 0 {
		return "the first key"
	}
	s := strconv.Quote(string(key[:min(len(key), shown)]))
	if len(key) > shown {
		return strings.TrimSuffix(s, `"`) + `…"`
	}
	return s
}
