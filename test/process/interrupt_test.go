package process

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/flotilla-kv/flotilla/test/testcluster"
)

// A long operation is finished or visibly unfinished, and is safe to repeat.
//
// A step is any request to the cluster that is not known to be a read, or a change to a backup in a
// directory. The commands do not declare their steps, so they cannot omit one. An uninterrupted run
// lists them, and each gets a subtest that kills the command before it sees the step's result.
// Steps are numbered by kind, as in ingest-2, so that periodic requests do not shift the others.
func TestInterruptedCommands(t *testing.T) {
	long(t)
	for name, row := range map[string]interruptRow{
		"base-backup":            interruptBaseBackup,
		"bulk-import":            interruptBulkImport,
		"etcd-import":            interruptEtcdImport,
		"migrate":                interruptMigration,
		"recover":                interruptRecover,
		"restore-full":           interruptFullRestore,
		"restore-full-replace":   interruptRestoreInPlace("--replace"),
		"restore-prefix":         interruptPrefixRestore,
		"restore-prefix-replace": interruptRestoreInPlace("--prefix a/ --replace"),
		"restore-undelete":       interruptRestoreInPlace("--prefix a/ --undelete"),
		"restore-keyspace":       interruptRestoreInPlace("--keyspace orders --replace"),
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			interruptEachStep(t, row(t))
		})
	}
}

// interruptRow sets up what a command's trials share. It returns a function that prepares one trial.
// Each trial has its own t.
type interruptRow func(t *testing.T) (prepare func(t *testing.T) interruptTrial)

// interruptTrial is a command that is ready to run.
type interruptTrial struct {
	cluster *cluster // supplies the endpoints and the Wrapper
	args    []string
	// check returns nil if the data is what the finished command must leave.
	check func() error
	// unfinished is a regular expression. If check fails after the kill, it must match the output of
	// a failing "flotilla health", or that of the next run.
	unfinished string

	// The remaining fields are optional.

	// independent trials share nothing, so several run at once.
	independent bool
	// untouched reports that the killed command has changed no data, so that nothing is unfinished.
	untouched func() bool
	// afterKill makes further checks, or changes the situation, before the command is resumed.
	afterKill func(health result)
	// resume replaces args in the run after the kill.
	resume []string
	// beforeRepeat uses the cluster after the command has succeeded. If the repeated command must
	// keep those changes, check must expect them from then on.
	beforeRepeat func()
	// refusal is a regular expression for the error with which the command may refuse to run when
	// it has already finished. Without it, every run must succeed.
	refusal string
}

func interruptEachStep(t *testing.T, prepare func(*testing.T) interruptTrial) {
	// This run is not a subtest, so that -run can select a single step.
	first := prepare(t)
	steps, _ := first.runUntil(t, "")
	first.checkAndRepeat(t)
	t.Logf("steps: %v", steps)
	if *sample {
		steps = sampleSteps(steps)
	}
	var missed atomic.Int64
	var trials errgroup.Group
	if trials.SetLimit(1); first.independent {
		trials.SetLimit(4)
	}
	for _, step := range steps {
		run := func(t *testing.T) {
			trial := prepare(t)
			if _, killed := trial.runUntil(t, step); killed {
				trial.resumeAfterKill(t)
			} else {
				missed.Add(1)
				t.Log("this run finished without the step, which must be a retry or periodic")
			}
			trial.checkAndRepeat(t)
		}
		trials.Go(func() error { t.Run(step, run); return nil })
	}
	if _ = trials.Wait(); 2*int(missed.Load()) >= len(steps) {
		t.Errorf("%d of %d steps were not interrupted", missed.Load(), len(steps))
	}
}

// sampleSteps returns the first step of each kind, and the step in the middle of the command.
func sampleSteps(steps []string) (sampled []string) {
	for i, step := range steps {
		if strings.HasSuffix(step, "-1") || i == len(steps)/2 {
			sampled = append(sampled, step)
		}
	}
	return sampled
}

// runUntil runs the command until it succeeds or is killed after a step, and returns its steps.
func (tr interruptTrial) runUntil(t *testing.T, step string) (steps []string, killed bool) {
	t.Helper()
	r, steps := tr.runInterruptible(t, step)
	if killed = slices.Contains(steps, step); r.Code != 0 && !killed {
		t.Fatalf("%v: after the steps %v: %+v", tr.args, steps, r)
	}
	return steps, killed
}

// runInterruptible kills the command after a step, given by its name or its position from 1.
func (tr interruptTrial) runInterruptible(t *testing.T, step string) (r result, steps []string) {
	t.Helper()
	bin, err := testcluster.Build("interruptible", buildInterruptible)
	if err != nil {
		t.Fatal(err)
	}
	ctx, cancel := context.WithTimeout(t.Context(), 2*time.Minute)
	defer cancel()
	line := slices.Concat(tr.cluster.Wrapper, []string{
		filepath.Join(bin, "flotilla"), "--endpoints", strings.Join(tr.cluster.Endpoints(), ","),
	}, tr.args)
	log, temp := filepath.Join(t.TempDir(), "steps"), t.TempDir()
	cmd := exec.CommandContext(ctx, line[0], line[1:]...)
	cmd.Env = append(os.Environ(),
		"GRPC_BINARY_LOG_FILTER=*", "INTERRUPT_LOG="+log, "INTERRUPT_AFTER="+step, "TMPDIR="+temp)
	var stdout, stderr strings.Builder
	cmd.Stdout, cmd.Stderr = &stdout, &stderr
	if err := cmd.Run(); cmd.ProcessState == nil || ctx.Err() != nil {
		t.Fatalf("%v: %v\n%s", tr.args, err, &stderr)
	}
	logged, _ := os.ReadFile(log)
	if left, _ := os.ReadDir(temp); len(left) > 0 {
		t.Errorf("the command left temporary files: %v", left)
	}
	r = result{Stdout: stdout.String(), Stderr: stderr.String(), Code: cmd.ProcessState.ExitCode()}
	return r, strings.Fields(string(logged))
}

func (tr interruptTrial) resumeAfterKill(t *testing.T) {
	t.Helper()
	health, wrong := tr.flotilla(t, "health"), tr.check()
	partial := wrong != nil && (tr.untouched == nil || !tr.untouched())
	if tr.afterKill != nil {
		tr.afterKill(health)
	}
	args := tr.args
	if tr.resume != nil {
		args = tr.resume
	}
	next := tr.flotilla(t, args...)
	if next.Code != 0 && (wrong != nil || !outputMatches(next, tr.refusal)) {
		t.Fatalf("the command cannot be resumed: %+v\nthe data: %v", next, wrong)
	}
	named := health.Code != 0 && outputMatches(health, tr.unfinished) || outputMatches(next, tr.unfinished)
	if partial && !named {
		t.Errorf("%v, but nothing says %q\nhealth: %+v\nthe next run: %+v", wrong, tr.unfinished, health, next)
	}
}

func (tr interruptTrial) checkAndRepeat(t *testing.T) {
	t.Helper()
	finished := func(when string) {
		t.Helper()
		if err := tr.check(); err != nil {
			t.Fatalf("%s: %v", when, err)
		}
		if health := tr.flotilla(t, "health"); health.Code != 0 && outputMatches(health, tr.unfinished) {
			t.Fatalf("%s, health calls it unfinished: %+v", when, health)
		}
	}
	finished("after the command has finished")
	if tr.beforeRepeat != nil {
		tr.beforeRepeat()
	}
	if again := tr.flotilla(t, tr.args...); again.Code != 0 && !outputMatches(again, tr.refusal) {
		t.Fatalf("the command cannot be repeated: %+v", again)
	}
	finished("after the command was repeated")
}

// flotilla runs the ordinary CLI. Failures go to t, even if the trials share the cluster.
func (tr interruptTrial) flotilla(t *testing.T, args ...string) result {
	t.Helper()
	c := tr.cluster.Cluster
	c.T = t
	return c.Flotilla(args...)
}

func outputMatches(r result, pattern string) bool {
	return pattern != "" && regexp.MustCompile(pattern).MatchString(r.Stdout+r.Stderr)
}

// buildInterruptible builds the CLI with the files in testdata/interrupt. An overlay keeps the hooks
// out of the product, and recompiles only the packages that use a backup.
func buildInterruptible(dir string) error {
	const dirTarget = "../../backup/target/dir.go"
	source, err := os.ReadFile(dirTarget)
	if err != nil {
		return err
	}
	source = regexp.MustCompile(`\*Dir\) (Put|Delete)\(`).ReplaceAll(source, []byte("*Dir) real$1("))
	renamed, overlay := filepath.Join(dir, "dir.go"), filepath.Join(dir, "overlay.json")
	files, err := json.Marshal(map[string]map[string]string{"Replace": {
		dirTarget:                      renamed,
		"../../backup/target/steps.go": "testdata/interrupt/target.go",
		"../../cmd/flotilla/steps.go":  "testdata/interrupt/steps.go",
	}})
	err = errors.Join(err, os.WriteFile(renamed, source, 0o600), os.WriteFile(overlay, files, 0o600))
	if err != nil {
		return err
	}
	cmd := exec.Command("go", "build", "-overlay", overlay, "-ldflags=-s", "-o", dir, "../../cmd/flotilla")
	cmd.Env = append(os.Environ(), "CGO_ENABLED=0")
	if out, err := cmd.CombinedOutput(); err != nil {
		return fmt.Errorf("build the interruptible CLI: %w\n%s", err, out)
	}
	return nil
}
