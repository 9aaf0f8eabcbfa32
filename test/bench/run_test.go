package main

import (
	"context"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
)

// fakeRepo is a git repository in the current directory, with a page of three fake sections.
type fakeRepo struct {
	*testing.T
	machine   machine
	page      []section
	ran       []string
	rate      float64                 // what the next sections measure
	during    map[string]func(*bench) // called after a section has added its rows
	interrupt context.CancelFunc
}

func newFakeRepo(t *testing.T) *fakeRepo {
	t.Chdir(t.TempDir())
	r := &fakeRepo{
		T: t, machine: machine{"host", "2 cores"}, rate: 300, during: map[string]func(*bench){},
	}
	markers := func(name string) string {
		return fmt.Sprintf("Prose.\n<!-- bench:%s -->\n<!-- /bench:%[1]s -->\n", name)
	}
	page := markers(originBlock)
	for _, name := range []string{"steady", "failover", "backup"} {
		r.page, page = append(r.page, section{name: name, run: r.measure}), page+markers(name)
	}
	for path, text := range map[string]string{
		pagePath:   page + fixedSections,
		readmePath: markers(headlineBlock), "test/bench/main.go": "", ".gitignore": "/bin/",
	} {
		if err := os.MkdirAll(filepath.Dir(path), 0o700); err != nil {
			t.Fatal(err)
		}
		writeFile(t, path, text)
	}
	r.git("init")
	r.commit()
	return r
}

func (r *fakeRepo) git(args ...string) string {
	r.Helper()
	cmd := exec.Command("git", append([]string{"-c", "user.name=a", "-c", "user.email=a@b"}, args...)...)
	cmd.Env = []string{"GIT_CONFIG_NOSYSTEM=1"}
	out, err := cmd.CombinedOutput()
	if err != nil {
		r.Fatalf("git %s: %v\n%s", args, err, out)
	}
	return string(out)
}

func (r *fakeRepo) commit() {
	r.git("add", ".")
	r.git("commit", "--allow-empty", "-m", "change")
}

func (r *fakeRepo) measure(b *bench) {
	r.ran = append(r.ran, b.name)
	switch b.name {
	case "steady":
		t := b.table("Rates.", "phase", "store", "ops/s", "times etcd", "CPU", "p99", "errors")
		at := func(rates ...float64) series { return series{throughput: rates, serverCPU: rates} }
		for i, phase := range []string{"puts into a new store", steadyGets, steadyPuts} {
			rate := r.rate * float64(3-i)
			t.row(steadyRow(phase, "etcd 3", at(100, 100), at(100, 100))...)
			t.row(steadyRow(phase, steadyNative, at(rate-10, rate+10), at(100, 100))...)
			t.row(steadyRow(phase, steadyKeyspace, at(rate/2, rate/2), at(100, 100))...)
		}
	case "failover":
		t := b.table("Gaps.", "fault", "dense read", "dense write")
		t.row("SIGSTOP", "1 / 2", "3 / 4")
		t.row("SIGKILL", "250 / 290", "320 / 340")
	case "backup":
		b.table("Latency.", "agent", "p99 ms").row("none", "10.6")
		b.table("Recovery point.", "fault", "p99").row("none", "2.80")
	}
	if f := r.during[b.name]; f != nil {
		f(b)
	}
}

// expect runs a command with -write, and checks which sections ran and what its error contains.
func (r *fakeRepo) expect(command, wantRan, wantErr string) {
	r.Helper()
	o, err := parse(strings.Fields(command+" -write"), io.Discard)
	if err != nil {
		r.Fatal(err)
	}
	o.sections = slices.DeleteFunc(slices.Clone(r.page), func(s section) bool {
		_, selected := findSection(o.sections, s.name)
		return !selected
	})
	var ctx context.Context
	ctx, r.interrupt = context.WithCancel(r.Context())
	defer r.interrupt()
	o.bin, r.ran = "unused", nil
	before := r.git("diff")
	err = run(ctx, o, r.page, r.machine)
	if ran := strings.Join(r.ran, " "); ran != wantRan || (err == nil) != (wantErr == "") ||
		!strings.Contains(fmt.Sprint(err), wantErr) {
		r.Fatalf("%s: ran %q with error %v, want %q and %q", command, ran, err, wantRan, wantErr)
	}
	if after := r.git("diff"); err != nil && after != before {
		r.Fatalf("%s failed, but wrote:\n%s", command, after)
	}
}

func (r *fakeRepo) expectText(path string, parts ...string) {
	r.Helper()
	text, err := os.ReadFile(path)
	for _, part := range parts {
		if strings.Count(string(text), part) != 1 {
			r.Errorf("%s (%v) must contain %q once:\n%s", path, err, part, text)
		}
	}
}

// fixedSections are those that the headline needs besides allFakes.
const fixedSections = `<!-- bench:range-count -->
| workload | store | ratio |
| put | 1,000 ranges | 2.1 |
| put | 10,000 ranges | 1.2 |
<!-- /bench:range-count -->
<!-- bench:api -->
| workload | compared | ratio |
| get | gRPC | 1.3 |
| put | gRPC | 1.4 |
| get | JSON | 1.5 |
| put | JSON | 1.6 |
<!-- /bench:api -->
<!-- bench:soak -->
| phase | ops/s | p99 ms |
| puts at 70% of that rate | 6,300 | 400 |
| sustained puts | 9,000 | 120 |
<!-- /bench:soak -->
`

const allFakes = "steady failover backup"

func TestARunWritesThePageAndTheHeadline(t *testing.T) {
	r := newFakeRepo(t)
	r.expect("all", allFakes, "")
	r.expectText(pagePath, "commit "+r.git("rev-parse", "HEAD")[:8], "2 cores",
		"Gaps. `go run ./test/bench failover`\n", "| 300 | 3.00 (2.90 to 3.10) |", "Recovery point.")
	r.expectText(readmePath, "client, sustained | 3.00 (2.90 to 3.10) | 6.00",
		"etcd API, sustained | 1.50", "10,000 ranges | 1.2 |", "over gRPC | 1.4 | 1.3 |",
		"sustains 9,000 puts a second", "window has a p99 latency of 120 ms", "that rate has a p99 of 400 ms",
		"after a median of 320 ms", "Prose.")
}

func TestARunResumesAfterAFailureAndAnInterruption(t *testing.T) {
	r := newFakeRepo(t)
	r.during["failover"] = func(*bench) { r.interrupt() }
	r.expect("all", "steady failover", "not completed: failover backup")
	r.during["failover"] = func(b *bench) { b.Fatal("broken") }
	r.expect("all", "failover backup", "not completed: failover;")
	clear(r.during)
	r.expect("all", "failover", "")
	r.expect("all", "", "") // the files that it wrote do not count as changes
	r.expectText(pagePath, "Rates.", "Gaps.", "Latency.")

	saved, _ := openResults(r.machine)
	writeFile(t, saved.path("backup"), `{"Text": "cut o`)
	r.expect("all", "backup", "")
}

func TestANamedSectionIsMeasuredAgain(t *testing.T) {
	r := newFakeRepo(t)
	r.expect("steady", "steady", "no result for failover backup")
	r.expect("all", "failover backup", "")
	r.rate = 400
	r.expect("steady -runs 5", "steady", "")
	r.expectText(pagePath, "`go run ./test/bench steady -runs 5`", "Gaps.")
	r.expectText(readmePath, "native client, sustained | 4.00 (")
	r.expect("all -runs 5", "failover backup", "")
}

func TestResultsOfAnotherCommitOrMachineAreNotUsed(t *testing.T) {
	r := newFakeRepo(t)
	r.expect("all", allFakes, "")
	for _, change := range []func(){
		r.commit, func() { r.machine.host = "other" }, func() { r.machine.description = "4 cores" },
	} {
		change()
		r.expect("backup", "backup", "no result for steady failover")
		r.expect("all", "steady failover", "")
	}
}

func TestARunIsRefusedBeforeAnythingIsMeasured(t *testing.T) {
	for want, breakIt := range map[string]func(*fakeRepo){
		"M test/bench/main.go": func(r *fakeRepo) { writeFile(r.T, "test/bench/main.go", "edited") },
		"?? new.go":            func(r *fakeRepo) { writeFile(r.T, "new.go", "") },
		"no markers for":       func(r *fakeRepo) { writeFile(r.T, readmePath, "") },
		"reasons above: backup": func(r *fakeRepo) {
			r.page[2].needs = func(b *bench) { b.Fatal("no cgroups") }
		},
		"the tree changed": func(r *fakeRepo) { r.page[2].needs = func(*bench) { r.commit() } },
	} {
		t.Run(want, func(t *testing.T) {
			r := newFakeRepo(t)
			breakIt(r)
			r.expect("all", "", want)
		})
	}
}

func TestSharedDataIsKeptOnlyForTheNextAttempt(t *testing.T) {
	r := newFakeRepo(t)
	var dataset string
	exists := func() bool { _, err := os.Stat(dataset); return err == nil }
	r.during["steady"] = func(b *bench) { dataset = b.data; b.must(os.MkdirAll(dataset, 0o700)) }
	r.during["backup"] = func(b *bench) { b.Fatal("broken") }
	r.expect("all", allFakes, "not completed: backup")
	r.during["backup"] = func(b *bench) {
		if b.data != dataset || !exists() {
			b.Fatal("the dataset is gone")
		}
	}
	if r.expect("all", "backup", ""); exists() {
		t.Error("the dataset outlived a complete run")
	}
}

func TestAMissingHeadlineFigureIsAnError(t *testing.T) {
	r := newFakeRepo(t)
	r.during["failover"] = func(b *bench) { b.tables[0].header[2] = "renamed" }
	r.expect("all", allFakes, `column "dense write" of the row ["SIGKILL"] in section failover`)
}

func TestASustainedRateIncludesTheSlowPeriod(t *testing.T) {
	m := series{throughput: {400, 400, 100}, serverCPU: {10, 10, 100}}
	got := steadyRow("puts", "a", m, series{throughput: {100, 100, 100}})[2:5]
	if want := []string{"300", "3.00 (1.00 to 4.00)", "20.0"}; !slices.Equal(got, want) {
		t.Errorf("got %q, want %q", got, want)
	}
}
