package process

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"testing"

	"golang.org/x/sys/unix"

	"github.com/flotilla-kv/flotilla/test/wait"
)

// terminal is a flotilla process on a pseudo-terminal.
type terminal struct {
	t      *testing.T
	cmd    *exec.Cmd
	master *os.File
	mu     sync.Mutex
	unread string
}

func startOnTerminal(t *testing.T, c *cluster, config string, args ...string) *terminal {
	t.Helper()
	check := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	master, err := os.OpenFile("/dev/ptmx", os.O_RDWR|unix.O_NOCTTY, 0)
	check(err)
	check(unix.IoctlSetPointerInt(int(master.Fd()), unix.TIOCSPTLCK, 0))
	n, err := unix.IoctlGetInt(int(master.Fd()), unix.TIOCGPTN)
	check(err)
	slave, err := os.OpenFile(fmt.Sprint("/dev/pts/", n), os.O_RDWR|unix.O_NOCTTY, 0)
	check(err)
	defer slave.Close()
	cmd := exec.Command(c.Binary("flotilla"), args...)
	cmd.Env = []string{"TERM=xterm", "PATH=" + os.Getenv("PATH"), "XDG_CONFIG_HOME=" + config,
		"FLOTILLA_ENDPOINTS=" + strings.Join(c.Endpoints(), ",")}
	cmd.Stdin, cmd.Stdout, cmd.Stderr = slave, slave, slave
	cmd.SysProcAttr = &syscall.SysProcAttr{Setsid: true, Setctty: true}
	check(cmd.Start())
	term := &terminal{t: t, cmd: cmd, master: master}
	t.Cleanup(func() { _, _, _ = cmd.Process.Kill(), cmd.Wait(), master.Close() })
	go func() {
		for buf := make([]byte, 4096); ; {
			n, err := master.Read(buf)
			if err != nil {
				return
			}
			term.mu.Lock()
			term.unread += string(buf[:n])
			term.mu.Unlock()
		}
	}()
	return term
}

// expect types keys, waits for output that matches pattern, and returns its submatches.
func (m *terminal) expect(keys, pattern string) (match []string) {
	m.t.Helper()
	if _, err := m.master.WriteString(keys); err != nil {
		m.t.Fatal(err)
	}
	re := regexp.MustCompile("(?s)" + pattern)
	wait.NoError(m.t, pattern, func() error {
		m.mu.Lock()
		defer m.mu.Unlock()
		if match = re.FindStringSubmatch(m.unread); match == nil {
			return fmt.Errorf("after %q the terminal shows %q", keys, m.unread)
		}
		m.unread = m.unread[re.FindStringIndex(m.unread)[1]:]
		return nil
	})
	return match
}

func (m *terminal) wantExit(code int) {
	m.t.Helper()
	if _ = m.cmd.Wait(); m.cmd.ProcessState.ExitCode() != code {
		m.t.Errorf("%v, want exit code %d", m.cmd.ProcessState, code)
	}
}

func TestShellOnATerminal(t *testing.T) {
	long(t)
	c, config := startCluster(t, 1), t.TempDir()
	c.Flotilla("put", "odd \x1b[2J\"key", "found")
	sh := startOnTerminal(t, c, config, "shell")
	sh.expect("", "flotilla> ")
	sh.expect("ge\t--timeout 1m od\t", regexp.QuoteMeta(`get --timeout 1m "odd \x1b[2J\"key" `))
	sh.expect("\r", "found\r\nflotilla> ")
	sh.expect("put t flotilla-user-abc\r", "OK.*flotilla> ")
	sh.expect("begin\r", `\(txn\)> `)
	sh.expect("put a 1\r", `\(txn, 1 write\)> `)
	c.Nodes[0].Signal(syscall.SIGSTOP)
	sh.expect("get t --timeout 1h\r", `1h[^\n]*\n`)
	c.poll("Ctrl-C cancels the read", func() error {
		_, _ = sh.master.WriteString("\x03")
		sh.mu.Lock()
		defer sh.mu.Unlock()
		if !strings.Contains(sh.unread, "cancelled") {
			return fmt.Errorf("the terminal shows %q", sh.unread)
		}
		return nil
	})
	c.Nodes[0].Signal(syscall.SIGCONT)
	sh.expect("commit\r", "nothing was written.*flotilla> ")
	sh.expect("\x1b[200~begn\rput b 1\rcommit\r\x1b[201~", "not run, because.*nothing was written.*flotilla> ")
	sh.expect("\x1b[200~pt a 1\rput b 1\r\x1b[201~", "was not run.*flotilla> ")
	sh.expect("\x1b[200~begin\r\tput\ta\t1\rcommit\r\x1b[201~", "OK  version.*flotilla> ")
	sh.expect("begin\r", `\(txn\)> `)
	sh.expect("put b 1\r", `1 write\)> `)
	sh.expect("\x04", "rolled back")
	sh.wantExit(0)
	if r := c.Flotilla("get", "a", "b"); r.Stdout != "a\t1\n" {
		t.Errorf("keys: %q", r.Stdout)
	}
	path := filepath.Join(config, "flotilla", "history")
	history, _ := os.ReadFile(path)
	if info, err := os.Stat(path); err != nil || info.Mode().Perm() != 0o600 ||
		strings.Contains(string(history), "flotilla-user-") {
		t.Errorf("history %q: %v, %v", history, info, err)
	}
	sh = startOnTerminal(t, c, config, "shell")
	sh.expect("", "flotilla> ")
	sh.expect("\x1b[A", "put b 1")
}

// stubborn is a command that ignores SIGTERM, with a child that has left its session and parent.
const stubborn = `trap '' TERM; (setsid sleep 600 & echo "pids $$ $! $FLOTILLA_LOCK_SESSION."); sleep 600`

// The next holder succeeds only if the first one's processes no longer exist.
func TestLockStopsItsCommandBeforeTheNextHolderStarts(t *testing.T) {
	long(t)
	c := startCluster(t, 1)
	for name, signal := range map[string]syscall.Signal{"paused": syscall.SIGSTOP, "killed": syscall.SIGKILL} {
		// The outer shell keeps the terminal open, as an administrator's shell would.
		first := startOnTerminal(t, c, t.TempDir(), "lock", "outer", "--", "sh", "-c",
			`"$0" lock "$1" --ttl 4 -- sh -c "$2" & echo "holder $!."; sleep 600`, c.Binary("flotilla"), name, stubborn)
		holder, _ := strconv.Atoi(first.expect("", `holder (\d+)\.`)[1])
		pids := first.expect("", `pids (\d+) (\d+) `)
		// Ctrl-Z also reaches the supervisor, which is the command's parent.
		if err := syscall.Kill(parentOf(pids[1]), syscall.SIGTSTP); err != nil {
			t.Fatal(err)
		}
		if err := syscall.Kill(holder, signal); err != nil {
			t.Fatal(err)
		}
		r := c.Flotilla("lock", name, "--", "sh", "-c", "! kill -0 $0 && ! kill -0 $1", pids[1], pids[2])
		if r.Code != 0 {
			t.Errorf("%s holder: its command still runs: %s", name, r.Stderr)
		}
		_ = syscall.Kill(holder, syscall.SIGCONT)
		_ = first.cmd.Process.Signal(syscall.SIGTERM)
		first.wantExit(128 + int(syscall.SIGTERM))
	}
	ended := startOnTerminal(t, c, t.TempDir(), "lock", "ended", "--ttl", "1h", "--", "sh", "-c", stubborn)
	c.Flotilla("session", "end", ended.expect("", `pids \d+ \d+ (\w+)\.`)[1])
	ended.expect("", "lost lock")
	ended.wantExit(5)
}

func TestLockStopsItsCommandOnlyWhenItIsBroken(t *testing.T) {
	long(t)
	c := startCluster(t, 1)
	holder := startOnTerminal(t, c, t.TempDir(), "lock", "a", "--", "sh", "-c", stubborn)
	holder.expect("", "pids ")
	c.wantCode(0, "kv", "del", "--prefix", "a/")
	if r := c.Flotilla("kv", "del", "a/line"); r.Code == 0 {
		t.Error("the ticket key was deleted")
	}
	c.wantCode(4, "lock", "a", "--no-wait")
	c.wantCode(0, "locks", "--break", "a")
	holder.expect("", "lost lock .* broken")
	holder.wantExit(5)
}

func parentOf(pid string) int {
	status, _ := os.ReadFile("/proc/" + pid + "/status")
	parent, _ := strconv.Atoi(regexp.MustCompile(`PPid:\s*(\d+)`).FindStringSubmatch(string(status))[1])
	return parent
}

func TestLockStopsItsCommandWhenTheSupervisorIsKilled(t *testing.T) {
	long(t)
	holder := startOnTerminal(t, startCluster(t, 1), t.TempDir(), "lock", "job", "--", "sh", "-c", stubborn)
	pids := holder.expect("", `pids (\d+) (\d+) `)
	if err := syscall.Kill(parentOf(pids[1]), syscall.SIGKILL); err != nil {
		t.Fatal(err)
	}
	holder.wantExit(1)
	for _, pid := range pids[1:] {
		if _, err := os.Stat("/proc/" + pid); err == nil {
			t.Errorf("process %s still runs", pid)
		}
	}
}

func TestLockPassesFileDescriptorsToItsCommand(t *testing.T) {
	long(t)
	c := startCluster(t, 1)
	c.Wrapper = []string{"sh", "-c", `exec "$@" 3>&1 4>&1 5>&1`, "sh"}
	r := c.Flotilla("lock", "job", "--", "sh", "-c", "echo 3 >&3; echo 4 >&4; echo 5 >&5")
	if r.Code != 0 || r.Stdout != "3\n4\n5\n" {
		t.Errorf("%+v", r)
	}
}

func TestLockSurvivesANodeButNotTheQuorum(t *testing.T) {
	long(t)
	c := startCluster(t, 3)
	c.Flotilla("lock", "job", "--", "sh", "-c", "echo failed >&2; exit 42").ExpectLine(t, 42, "failed")
	c.Flotilla("lock", "job", "--", "no-such-command").ExpectLine(t, 127, "no-such-command")
	// cat both shows the token and blocks, so Ctrl-C ends it whenever it arrives. The shell's read
	// would miss a signal that arrives just before it, and consume the next line instead.
	const interruptible = `trap 'echo caught' INT; echo "token $FLOTILLA_LOCK_TOKEN." | cat - /dev/tty; `
	holder := startOnTerminal(t, c, t.TempDir(), "lock", "job", "--ttl", "6s", "--", "sh", "-c",
		interruptible+`read x; echo "read $x"; `+stubborn)
	holder.expect("", `token \d+\.`)
	holder.expect("\x03", "caught")
	c.Flotilla("lock", "job", "-n", "--", "true").ExpectLine(t, 4, "is busy")
	leader := regexp.MustCompile(`r2 .* n(\d)\*`)
	var id int
	c.poll("the lock's range has a leader", func() error {
		r := c.Flotilla("ranges", "ls")
		if m := leader.FindStringSubmatch(r.Stdout); m != nil {
			id, _ = strconv.Atoi(m[1])
			return nil
		}
		return fmt.Errorf("%+v", r)
	})
	c.Nodes[id-1].Kill()
	c.Flotilla("lock", "job", "--wait", "7", "--", "true").ExpectLine(t, 4, "is busy")
	pids := holder.expect("on\n", `read on.*pids (\d+) (\d+) `)
	c.Nodes[id%3].Kill()
	holder.expect("", "lost lock.*the command was stopped")
	holder.wantExit(5)
	for _, pid := range pids[1:] {
		if _, err := os.Stat("/proc/" + pid); err == nil {
			t.Errorf("process %s still runs", pid)
		}
	}
}

func TestConsoleOutlivesItsOnlyEndpoint(t *testing.T) {
	long(t)
	c := startCluster(t, 3)
	only := "--endpoints=" + c.Nodes[0].Listen
	web := startOnTerminal(t, c, t.TempDir(), "console", "--no-open", only)
	url := web.expect("", `(http://[^/]+)/\?token=\w+\r`)
	c.Nodes[0].Kill() // before the console has sent a query

	api := signIn(t, url[1], strings.TrimSpace(url[0]))
	for route, want := range map[string]string{
		"/api/events": "n2 started", "/api/status": c.Nodes[1].Listen,
	} {
		c.poll(route, func() error {
			if text := api(route); !strings.Contains(text, want) {
				return fmt.Errorf("want %q in %s", want, text)
			}
			return nil
		})
	}
}

func TestShellOutlivesItsOnlyEndpoint(t *testing.T) {
	long(t)
	c := startCluster(t, 3)
	c.Flotilla("put", "key", "found")
	sh := startOnTerminal(t, c, t.TempDir(), "shell", "--endpoints="+c.Nodes[0].Listen)
	sh.expect("", "flotilla> ")
	c.Nodes[0].Kill() // before the shell has looked up a key

	if answer := sh.expect("get key\r", `\n([^\n]*)\r\nflotilla> `)[1]; answer != "found" {
		t.Errorf("the shell shows %q", answer)
	}
}
