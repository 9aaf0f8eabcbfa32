package main

import (
	"io"
	"os"
	"path/filepath"
	"reflect"
	"strings"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/loadtest"
)

func TestFlagsOverrideASectionsDefaults(t *testing.T) {
	o, err := parse(strings.Fields("large soak peers -records 7 -beside= -clients 9"), io.Discard)
	if err != nil {
		t.Fatal(err)
	}
	for i, want := range []time.Duration{2 * time.Minute, 24 * time.Minute, 1500 * time.Millisecond} {
		got := o.forSection(o.sections[i])
		if got.duration != want || got.records != 7 || len(got.beside) > 0 || len(got.clients) != 1 {
			t.Errorf("%s: %+v", o.sections[i].name, got)
		}
	}
	for _, s := range sections() {
		if _, err := parse(strings.Fields(s.name+" "+s.defaults), io.Discard); err != nil {
			t.Errorf("the defaults of %s: %v", s.name, err)
		}
	}
}

func TestWarmGetsFollowThirtySecondsOfGets(t *testing.T) {
	p := phases(2 * time.Minute)
	for _, cold := range []int{0, 3} {
		if before := p[cold].duration + p[cold+1].warmup; before != 30*time.Second {
			t.Errorf("%q begins after %v", p[cold+1].name, before)
		}
	}
}

func TestLargeTablesCompareWithTheRightPhase(t *testing.T) {
	measured := func(rate, cpu float64) series { return series{throughput: {rate}, serverCPU: {cpu}} }
	small := phaseResults{warmGets: measured(100, 5), puts: measured(20, 40)}
	this := phaseResults{"gets, cold": measured(10, 50), puts: measured(15, 60)}
	b := &bench{options: &options{}}
	b.largeTables([]contender{
		{name: smallStore, results: small}, {name: thisBuild, results: this},
		{name: "etcd", results: phaseResults{puts: measured(5, 240)}},
		{name: "floor", results: phaseResults{puts: {serverCPU: {40}}}},
	}, this, small, phases(time.Minute))
	want := [][]string{
		{"gets, cold", thisBuild, "10.0", "0.10", "", "", "50.0", "", ""},
		{warmGets, smallStore, "100", "", "", "", "5.00", "", ""},
		{puts, smallStore, "20.0", "", "", "", "40.0", "", ""},
		{puts, thisBuild, "15.0", "0.75", "", "", "60.0", "", ""},
		{puts, "etcd", "5.00", "", "3.00", "", "240", "0.25", ""},
		{puts, "floor", "", "", "", "", "40.0", "1.50", ""},
	}
	if got := b.tables[0].rows; !reflect.DeepEqual(got, want) {
		t.Errorf("got\n%q, want\n%q", got, want)
	}
}

func TestLargeTablesHaveNoColumnForAnAbsentSmallStore(t *testing.T) {
	b, this := &bench{options: &options{}}, phaseResults{puts: {throughput: {15}, p99: {7}}}
	b.largeTables([]contender{{name: thisBuild, results: this}}, this, nil, phases(time.Minute))
	text := b.tables[0].markdown()
	if strings.Contains(text, "small") || findCell(text, "p99 ms", []string{puts}) != "7.00" {
		t.Errorf("got\n%s", text)
	}
}

func TestGrowth(t *testing.T) {
	for want, values := range map[string][]float64{
		"1.40 (still growing)": {1, 3, 5, 7, 9, 11, 13, 15},
		"1.00 (levels off)":    {0, 1, 4, 8, 12, 9, 11, 11, 9},
		"none was reported":    {0, 0, 0, 0},
	} {
		if got := describeGrowth(lateGrowth(values)); got != want {
			t.Errorf("%v: got %s, want %s", values, got, want)
		}
	}
}

func TestRateSearchStopsBelowEachKindOfOverload(t *testing.T) {
	const capacity = 700
	for name, overload := range map[string]func(r *loadtest.Result) (complete bool){
		"lag":         func(r *loadtest.Result) bool { r.Operations[1].P99 = maxLagMillis; return true },
		"errors":      func(r *loadtest.Result) bool { r.Total.Errors = 1; return true },
		"backlog":     func(r *loadtest.Result) bool { r.NeverStarted = 11; return true },
		"ended early": func(*loadtest.Result) bool { return false },
	} {
		s := rateSearch{high: 1024}
		for range bisections {
			r := &loadtest.Result{
				Total:      loadtest.OperationResult{PerSecond: s.next(), Count: 1000},
				Operations: []loadtest.OperationResult{{Operation: "update"}, {Operation: "event"}},
			}
			s.record(r, s.next() <= capacity || overload(r))
		}
		if s.low != 672 || s.high != 704 || s.best.Total.PerSecond != s.low {
			t.Errorf("%s: %+v", name, s)
		}
	}
}

func TestMixedTransactionsCountReadsAndWrites(t *testing.T) {
	const report = "Total Read Ops: 5\nRequests/sec: 10\n50% in 0.001 secs.\n99% in 2 secs.\n" +
		"Total Write Ops: 5\nRequests/sec: 12\n50% in 0.004 secs.\n99% in 0.25 secs.\n"
	got := series{}
	err := parseToolOutput(strings.Split(report, "\n"), got)
	if want := (series{throughput: {22}, p50: {4}, p99: {2000}}); !reflect.DeepEqual(got, want) {
		t.Errorf("got %v (%v), want %v", got, err, want)
	}
}

func TestACloneSharesOnlySSTables(t *testing.T) {
	from, to := t.TempDir(), filepath.Join(t.TempDir(), "clone")
	shared := map[string]bool{"1.sst": true, "1.log": false}
	for name := range shared {
		writeFile(t, filepath.Join(from, name), name)
	}
	if err := cloneDir(from, to); err != nil {
		t.Fatal(err)
	}
	for name, want := range shared {
		a, _ := os.Stat(filepath.Join(from, name))
		b, err := os.Stat(filepath.Join(to, name))
		if err != nil || b.Size() != a.Size() || os.SameFile(a, b) != want {
			t.Errorf("%s: %v, %v", name, b, err)
		}
	}
}

func writeFile(t *testing.T, path, text string) {
	t.Helper()
	if err := os.WriteFile(path, []byte(text), 0o600); err != nil {
		t.Fatal(err)
	}
}
