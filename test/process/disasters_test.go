package process

import (
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/test/testcluster"
)

const runbookPage = "../../docs/operate/disasters.md"

// runbook runs the commands of one section of the disaster runbook, on a cluster with a backup.
type runbook struct {
	*cluster
	t      *testing.T
	dir    string
	blocks []string // the section's console blocks that have not run yet
	// examples alternates between a value on the page and the one that replaces it.
	examples []string
	env      []string // more variables for the commands
	exitCode int      // of the last command
	machine  *machine // if set, it runs the commands
}

func startRunbook(t *testing.T, heading string) *runbook {
	r := &runbook{cluster: startCluster(t, 3), t: t, dir: t.TempDir()}
	r.read(heading)
	r.wantCode(0, "kv", "put", "user/7", "ann")
	r.wantCode(0, "kv", "put", "user/8", "bob")
	r.eventually("flotilla backup init")
	r.startAgent(r.shell("exec flotilla backup run"))
	r.eventually("flotilla restore --out -") // the first base backup has the keys
	return r
}

// read loads the commands of a section, all of which the test must run.
func (r *runbook) read(heading string) { r.readFrom(runbookPage, heading) }

func (r *runbook) readFrom(page, heading string) {
	for _, rest := range strings.Split(section(r.t, page, heading), "```console\n")[1:] {
		block, _, _ := strings.Cut(rest, "```")
		r.blocks = append(r.blocks, block)
	}
	r.t.Cleanup(func() {
		if len(r.blocks) > 0 && !r.t.Failed() {
			r.t.Errorf("these commands were not run: %q", r.blocks)
		}
	})
}

// execute runs a command of the page, and sets exitCode.
func (r *runbook) execute(command string) []byte {
	script := fmt.Sprintf("(exit %d)\n%s", r.exitCode, command)
	if r.machine == nil {
		cmd := r.shell(script)
		out, _ := cmd.CombinedOutput()
		r.exitCode = cmd.ProcessState.ExitCode()
		return out
	}
	out, code, _ := strings.Cut(r.machine.run("set +e\n"+script+"\necho exit-code=$?; set -e"), "exit-code=")
	if _, err := fmt.Sscan(code, &r.exitCode); err != nil {
		r.t.Fatal(err)
	}
	return []byte(out)
}

// startAgent starts a backup agent, and stops it when the test ends.
func (c *cluster) startAgent(agent *exec.Cmd) {
	var log strings.Builder
	agent.SysProcAttr, agent.Stderr = testcluster.DieWithParent(), &log
	if err := agent.Start(); err != nil {
		c.T.Fatal(err)
	}
	c.T.Cleanup(func() {
		_ = agent.Process.Kill()
		if _ = agent.Wait(); c.T.Failed() {
			c.T.Logf("log of the agent:\n%s", &log)
		}
	})
}

func (r *runbook) shell(script string) *exec.Cmd {
	cmd := exec.Command("bash", "-c", script)
	cmd.Dir = r.dir
	cmd.Env = append(os.Environ(),
		"PATH="+filepath.Dir(r.Binary("flotilla"))+":"+os.Getenv("PATH"),
		"FLOTILLA_ENDPOINTS="+strings.Join(r.Endpoints(), ","),
		"FLOTILLA_BACKUP=backup", "FLOTILLA_BACKUP_KEY=backup.key")
	cmd.Env = append(cmd.Env, r.env...)
	return cmd
}

func (r *runbook) eventually(script string) {
	r.t.Helper()
	r.poll(script, func() error {
		if out, err := r.shell(script).CombinedOutput(); err != nil {
			return errors.New(string(out))
		}
		return nil
	})
}

// awaitBackup waits until the backup has all writes so far, and returns a time after them.
func (r *runbook) awaitBackup() string {
	time.Sleep(2 * time.Millisecond)
	now := time.Now().Format(time.RFC3339Nano)
	time.Sleep(2 * time.Millisecond)
	r.wantCode(0, "kv", "put", "other", "v") // an idle cluster's backup advances only every few minutes
	r.wantCode(0, "kv", "del", "other")
	r.eventually("flotilla restore --out - --at " + now)
	return now
}

// follow runs the next console blocks. A command must succeed unless "echo $?" follows it, and must
// print the lines that the page shows, except for their times. It returns the last output.
func (r *runbook) follow(count int) (out []byte) {
	r.t.Helper()
	varying := regexp.MustCompile(`\d{4}-\d\d-\d\d[ T][\d:.]+Z|\s+`)
	planID := regexp.MustCompile(`add --apply (\w+)`)
	steps := strings.Split("\n"+strings.Join(r.blocks[:count], ""), "\n$ ")[1:]
	r.blocks = r.blocks[count:]
	for i, step := range steps {
		command, _, _ := strings.Cut(step, "\n")
		command = strings.NewReplacer(r.examples...).Replace(command)
		out = r.execute(command)
		mayFail := i+1 < len(steps) && strings.HasPrefix(steps[i+1], "echo $?")
		if r.exitCode != 0 && !mayFail {
			r.t.Fatalf("$ %s\nexited with %d:\n%s", command, r.exitCode, out)
		}
		r.t.Logf("$ %s\n%s", command, out)
		if example, id := planID.FindStringSubmatch(step), planID.FindSubmatch(out); example != nil {
			if id == nil {
				r.t.Fatalf("$ %s\nprinted no plan", command)
			}
			r.examples = append(r.examples, example[1], string(id[1]))
		}
		got := strings.Split(string(out), "\n")
		for _, shown := range strings.Split(strings.NewReplacer(r.examples...).Replace(step), "\n")[1:] {
			if shown != "..." && !slices.ContainsFunc(got, func(line string) bool {
				return varying.ReplaceAllString(line, "") == varying.ReplaceAllString(shown, "")
			}) {
				r.t.Errorf("$ %s\ndid not print: %s", command, shown)
			}
		}
	}
	return out
}

func (r *runbook) wantData() {
	r.t.Helper()
	wantWords(r.t, r.wantCode(0, "kv", "scan", "user/", "--limit", "0"), "ann", "bob")
}

// TestTheDisasterRunbookOnPackagedNodes covers the other sections.
func TestTheRunbookUndoesADeletion(t *testing.T) {
	long(t)
	if sections := strings.Count(textOf(t, runbookPage), "\n## "); sections != 4 {
		t.Errorf("the runbook has %d sections, but the tests know 4", sections)
	}
	r := startRunbook(t, "I deleted a prefix")
	deletedPrefix(r)
	r.wantData()
}

func deletedPrefix(r *runbook) {
	r.eventually(`seq 9 5006 | sed 's|.*|user/&,v|' | tr , '\t' | flotilla kv import --bulk --format tsv -`)
	r.wantCode(0, "ranges", "split", "--at", "user/3")
	r.wantCode(0, "kv", "del", "--start", "user/", "--end", "user/4") // as if it were interrupted
	r.wantCode(0, "kv", "del", "--prefix", "user/")
	r.wantCode(0, "kv", "put", "user/later", "kept")
	r.awaitBackup()
	r.follow(1)
	out, _ := r.shell("flotilla backup history --prefix user/").Output()
	r.examples = []string{"--at 471414392496848895", string(regexp.MustCompile(`--at \d+`).Find(out))}
	r.follow(1)
	wantWords(r.t, r.wantCode(0, "kv", "count"), "5001")
}
