package scripts

import (
	"errors"
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"syscall"
	"testing"
)

// peersBox has a copy of the scripts, so that what they leave is seen, and programs that only
// pretend. The load tool notes its calls and, if it is to hang, its process id.
type peersBox struct {
	t    *testing.T
	root string
	base int
}

func newPeersBox(t *testing.T) *peersBox {
	t.Helper()
	nodes, err := programs()
	if err != nil {
		t.Fatal(err)
	}
	b := &peersBox{t: t, root: t.TempDir(), base: freePorts(t)}
	for _, name := range []string{"bench-peers", "bench-cluster", "bench-lib", "cluster"} {
		text, err := os.ReadFile(name)
		if err != nil {
			t.Fatal(err)
		}
		b.write("scripts/"+name, string(text))
	}
	b.write("bin/flotilla", `[[ $* != *"ranges ls"* ]] || { printf 'header\n1 a b 3 n1\n'; exit; }
exec `+nodes+`/flotilla "$@"`)
	b.write("bin/flotilla-node", "")
	if err := errors.Join(os.Remove(filepath.Join(b.root, "bin/flotilla-node")),
		os.Symlink(nodes+"/flotilla-node", filepath.Join(b.root, "bin/flotilla-node"))); err != nil {
		t.Fatal(err)
	}
	b.write("bin/etcd", `[[ $1 != --version ]] || { echo "etcd Version: 9.8.7"; exit; }
while (($#)); do
  case $1 in
    --data-dir) data=$2 ;;
    --listen-peer-urls) peer=${2#http://} ;;
    --listen-client-urls) client=${2#http://} ;;
  esac
  shift
done
exec `+nodes+`/flotilla-node start --data "$data" --listen "$peer" --http "$client"`)
	b.write("bin/flotilla-loadtest", `root=${0%/bin/*} p50=2
[[ $* != *"--store etcd"* ]] || p50=4
if [[ $* != *"--duration 1s"* ]]; then echo "$*" >>"$root/calls"; fi
if [[ -e $root/hang && $1 == run ]]; then echo $$ >"$root/hangs"; exec sleep 300; fi
echo '{"type":"result","value_size":236,"total":{"op":"all","count":100,"ops_per_s":'$((4000 / p50))',`+
		`"errors":0,"p50_ms":'$p50',"p99_ms":8},"cpu":{"server_us_per_op":10,"client_us_per_op":5}}'`)
	return b
}

// write makes a program of the box; one without a first line of its own is one of bash.
func (b *peersBox) write(name, text string) {
	b.t.Helper()
	if !strings.HasPrefix(text, "#") {
		text = "#!/usr/bin/env bash\n" + text + "\n"
	}
	file := filepath.Join(b.root, name)
	if err := errors.Join(os.MkdirAll(filepath.Dir(file), 0o755),
		os.WriteFile(file, []byte(text), 0o755)); err != nil {
		b.t.Fatal(err)
	}
}

func (b *peersBox) command(script string, settings ...string) *exec.Cmd {
	cmd := exec.Command(filepath.Join(b.root, "scripts", script))
	cmd.Env = append(os.Environ(), fmt.Sprint("BASE_PORT=", b.base), "RANGES=1", "DURATION=2s",
		"FLOTILLA_BIN_DIR="+filepath.Join(b.root, "bin"))
	cmd.Env = append(cmd.Env, settings...)
	return cmd
}

// expectNothingLeft looks for servers that still listen and for directories other than results.
func (b *peersBox) expectNothingLeft(results string) {
	b.t.Helper()
	for _, port := range []int{1, 2, 3, 21, 22, 23, 31, 32, 33, 81, 82, 83} {
		if conn, err := net.Dial("tcp", address(b.base+port)); err == nil {
			conn.Close()
			b.t.Errorf("port %d is still served", port)
		}
	}
	left, err := filepath.Glob(filepath.Join(b.root, ".dist", "*"))
	if err != nil || len(left) != 1 || filepath.Base(left[0]) != results {
		b.t.Errorf("left in .dist: %v, %v", left, err)
	}
}

func TestPeersAreMeasuredInTurnsAndNothingIsLeft(t *testing.T) {
	t.Parallel()
	b := newPeersBox(t)
	cmd := b.command("bench-peers", "TURNS=2", "CLIENTS=7", "LOADS=put bank")
	var talk strings.Builder
	cmd.Stderr = &talk
	out, err := cmd.Output()
	if err != nil {
		t.Fatalf("%v: %s%s", err, out, talk.String())
	}
	if !strings.HasPrefix(string(out), "Flotilla against etcd 9.8.7: 1 ranges, ") {
		t.Errorf("the first line does not name the version:\n%s", out)
	}
	if !regexp.MustCompile(`(?m)^ratio +put +7 +2\.00x +0\.50 +1\.00 +1\.00 `).Match(out) {
		t.Errorf("no ratios:\n%s", out)
	}
	calls, err := os.ReadFile(filepath.Join(b.root, "calls"))
	if err != nil {
		t.Fatal(err)
	}
	var order []string
	for _, m := range regexp.MustCompile(`(?m)^run (\w+) .*--store (\w+)`).FindAllStringSubmatch(string(calls), -1) {
		order = append(order, m[1]+" "+m[2])
	}
	want := "bank flotilla, bank etcd, " + // create the accounts
		"put flotilla, put etcd, bank flotilla, bank etcd, put etcd, put flotilla, bank etcd, bank flotilla"
	if got := strings.Join(order, ", "); got != want {
		t.Errorf("measured %s", got)
	}
	b.expectNothingLeft("peers")
}

func TestFlotillaIsMeasuredInTheProtocolOfEtcd(t *testing.T) {
	t.Parallel()
	b := newPeersBox(t)
	cmd := b.command("bench-peers", "TURNS=1", "CLIENTS=7", "LOADS=bank", "PROTOCOL=etcd")
	if out, err := cmd.CombinedOutput(); err != nil {
		t.Fatalf("%v: %s", err, out)
	}
	calls, err := os.ReadFile(filepath.Join(b.root, "calls"))
	if err != nil {
		t.Fatal(err)
	}
	for _, node := range []int{21, 161} {
		want := fmt.Sprintf("--store etcd --endpoints 127.0.0.1:%d,", b.base+node)
		if n := strings.Count(string(calls), want); n != 3 { // loaded, prepared, measured
			t.Errorf("%d calls have %s:\n%s", n, want, calls)
		}
	}
	b.expectNothingLeft("peers")
}

func TestAnInterruptedBenchmarkLeavesNothing(t *testing.T) {
	t.Parallel()
	for _, c := range []struct {
		script, results string
		signal          syscall.Signal
	}{
		{"bench-peers", "peers", syscall.SIGTERM},
		{"bench-peers", "peers", syscall.SIGINT},
		{"bench-cluster", "bench", syscall.SIGTERM},
	} {
		t.Run(c.script+" "+c.signal.String(), func(t *testing.T) {
			t.Parallel()
			b := newPeersBox(t)
			b.write("hang", "")
			cmd := b.command(c.script)
			if err := cmd.Start(); err != nil {
				t.Fatal(err)
			}
			tool := 0
			for t.Context().Err() == nil && tool == 0 {
				text, _ := os.ReadFile(filepath.Join(b.root, "hangs"))
				_, _ = fmt.Sscanln(string(text), &tool)
				if syscall.Kill(cmd.Process.Pid, 0) != nil {
					t.Fatal("the script ended")
				}
			}
			if err := cmd.Process.Signal(c.signal); err != nil {
				t.Fatal(err)
			}
			if err := cmd.Wait(); err == nil || cmd.ProcessState.ExitCode() != 128+int(c.signal) {
				t.Errorf("ended with %v", err)
			}
			if err := syscall.Kill(tool, 0); !errors.Is(err, syscall.ESRCH) {
				t.Errorf("the load tool still runs: %v", err)
			}
			b.expectNothingLeft(c.results)
		})
	}
}

func TestBenchmarksRefuseWhatTheyCannotRunBeforeTheyStart(t *testing.T) {
	t.Parallel()
	b := newPeersBox(t)
	for _, setting := range []string{
		"DURATION=10", "DURATION=0s", "CLIENTS=1 many", "CLIENTS= ", "LOADS=puts", "RANGES=1 48", "RANGES=0",
		"TURNS=-1", "RECORDS=1e5", "BASE_PORT=80", "BASE_PORT=65500",
		"PROTOCOL=http", "STORES=redis",
	} {
		for _, script := range []string{"bench-peers", "bench-cluster"} {
			cmd := b.command(script, setting)
			out, _ := cmd.CombinedOutput()
			name, _, _ := strings.Cut(setting, "=")
			if cmd.ProcessState.ExitCode() != 2 || !strings.Contains(string(out), name) {
				t.Errorf("%s with %s exits with %d: %s", script, setting, cmd.ProcessState.ExitCode(), out)
			}
		}
	}
	if out, code := exit("./bench-peers", "--help"); code != 0 || !strings.Contains(out, "scripts/bench-peers\n") {
		t.Errorf("--help exits with %d: %s", code, out)
	}
	if out, code := exit("./bench-peers", "10s"); code != 2 || !strings.Contains(out, "--help") {
		t.Errorf("an argument exits with %d: %s", code, out)
	}
	b.write(".dist/peers-cluster/config", "")
	if out, err := b.command("bench-peers").CombinedOutput(); err == nil ||
		!strings.Contains(string(out), "scripts/cluster wipe") {
		t.Errorf("beside another run: %v: %s", err, out)
	}
	if _, err := os.Stat(filepath.Join(b.root, "calls")); err == nil {
		t.Error("something was measured")
	}
}

// TestBytesWrittenAreThoseOfAllTurns: a server that writes only in one turn of three has not
// written nothing.
func TestBytesWrittenAreThoseOfAllTurns(t *testing.T) {
	t.Parallel()
	root := t.TempDir()
	row := "%s\tput\t64\t1000\t1\t2\t3\t4\t0.5\t0\t%d\t1000\n"
	results := fmt.Sprintf(row+row+row+row, "flotilla", 0, "flotilla", 0, "flotilla", 6000, "etcd", 4000)
	if err := os.WriteFile(filepath.Join(root, "results"), []byte(results), 0o600); err != nil {
		t.Fatal(err)
	}
	out, code := exit("bash", "-c", `set -euo pipefail
root=.. out=$0 FLOTILLA_CLUSTER_DIR=$0; set --; source ./bench-lib; trap - EXIT; report title`, root)
	for _, want := range []string{
		`^title\n`, `(?m)^flotilla .* 0\.500 +2\.00 +0$`, `(?m)^etcd .* 0\.500 +4\.00 +0$`, `(?m)^ratio .* 1\.00 +0\.50 *$`,
	} {
		if !regexp.MustCompile(want).MatchString(out) {
			t.Errorf("exit %d, no %s in\n%s", code, want, out)
		}
	}
}
