package process

import (
	"context"
	"fmt"
	"io"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/internal/finding"
	"github.com/flotilla-kv/flotilla/test/testcluster"
	"github.com/flotilla-kv/flotilla/test/testport"
)

// These incidents all make requests slow. Each must be named, and none of the others.

// causeOfSlowness marks a long test that runs alone, because parallel tests could starve its nodes,
// and it could starve theirs. "make process-alone" selects these tests by name.
func causeOfSlowness(t *testing.T) {
	t.Helper()
	if !strings.HasPrefix(t.Name(), "TestCause") {
		t.Fatal("the name must begin with TestCause, or make runs other tests beside this one")
	}
	if testing.Short() {
		t.Skip("SKIPPED with -short: -process.long runs this test")
	}
}

var (
	causes = []finding.Kind{
		finding.Starved, finding.Throttled, finding.SlowDisk, finding.SlowLink, finding.Link,
		finding.DiskStalled,
	}
	restarts = regexp.MustCompile(`restart|start n\d`)
)

// blames waits until status, top and the console name only the cause, with the same remedy.
func (in incident) blames(cause finding.Kind, words string) {
	in.T.Helper()
	in.poll(fmt.Sprintf("only %q as the cause", cause), func() error {
		for source, found := range in.findings() {
			var named []finding.Kind
			text := ""
			for _, f := range found {
				if text += f.Text + " -> " + f.Advice + "\n"; !slices.Contains(causes, f.Kind) {
					continue
				}
				if named = append(named, f.Kind); !strings.HasPrefix(f.Advice, cause.Remedy()) {
					return fmt.Errorf("%s has another remedy: %+v", source, f)
				}
			}
			if cause == "" && len(named) == 0 {
				continue
			}
			if !slices.Equal(slices.Compact(named), []finding.Kind{cause}) ||
				!strings.Contains(text, words) || restarts.MatchString(text) {
				return fmt.Errorf("%s names %v:\n%s", source, named, text)
			}
		}
		return nil
	})
	in.T.Logf("\n%s\n%s", in.Flotilla("status").Stdout, in.Flotilla("top", "--once").Stdout)
}

func TestCauseStarvedHost(t *testing.T) {
	causeOfSlowness(t)
	status, _ := os.ReadFile("/proc/self/status")
	allowed := regexp.MustCompile(`Cpus_allowed_list:.*?(\d+)\n`).FindSubmatch(status)
	if _, err := exec.LookPath("taskset"); err != nil || allowed == nil {
		t.Skip("SKIPPED: starving a core needs Linux and taskset")
	}
	oneCore := []string{"taskset", "-c", string(allowed[1])}
	c := newCluster(t, 3)
	for _, n := range c.Nodes {
		n.Wrapper = oneCore
	}
	c.StartAll()
	in := startIncident(t, c)
	burning, stop := context.WithCancel(t.Context())
	defer stop()
	for range 64 {
		burner := exec.CommandContext(burning, oneCore[0], oneCore[1], oneCore[2], "sh", "-c", "while :; do :; done")
		burner.SysProcAttr = testcluster.DieWithParent()
		if err := burner.Start(); err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { _ = burner.Wait() }) // it is killed
	}
	in.blames(finding.Starved, "is starved of CPU by other processes")
	stop()
	in.blames("", "")
}

// limitedGroup creates a cgroup, and returns a function that moves a process there and limits it
// to 1% of a core. The process must exit before this test's earlier cleanups run.
func limitedGroup(t *testing.T) (throttle func(pid int)) {
	parent, file, limit := "/sys/fs/cgroup/cpu", "cpu.cfs_quota_us", "1000"
	if _, err := os.Stat(filepath.Join(parent, file)); err != nil {
		parent, file = "/sys/fs/cgroup", "cpu.max"
	}
	dir, err := os.MkdirTemp(parent, "flotilla-test-")
	if err == nil {
		t.Cleanup(func() {
			if err := os.Remove(dir); err != nil {
				t.Error(err)
			}
		})
		_, err = os.Stat(filepath.Join(dir, file))
	}
	if err != nil {
		t.Skipf("SKIPPED: throttling needs permission to create a cgroup with the cpu controller: %v", err)
	}
	return func(pid int) {
		for name, value := range map[string]string{"cgroup.procs": strconv.Itoa(pid), file: limit} {
			if err := os.WriteFile(filepath.Join(dir, name), []byte(value), 0); err != nil {
				t.Fatal(err)
			}
		}
	}
}

func TestCauseThrottledNode(t *testing.T) {
	causeOfSlowness(t)
	throttle := limitedGroup(t)
	in := startIncident(t, startCluster(t, 3))
	throttle(in.Nodes[1].Cmd.Process.Pid)
	in.blames(finding.Throttled, "n2 is throttled: its CPU limit of 0.01 cores")
}

func TestCauseSlowDisk(t *testing.T) {
	causeOfSlowness(t)
	in := startIncident(t, startWithSlowDisk(t))
	in.finds(finding.SlowDisk, "n2's disk is slow")
	in.blames(finding.SlowDisk, "it is transferring its leaders away")
	in.AwaitHealthy(time.Minute)
}

func TestCauseSlowLink(t *testing.T) {
	causeOfSlowness(t)
	c := newCluster(t, 3)
	far, relay := c.Nodes[2], testport.Draw(t, 1)[0]
	far.Flags = append(far.Flags, "--advertise", relay, "--advertise-clients", far.Listen)
	delayTraffic(t, relay, far.Listen, 150*time.Millisecond)
	c.StartAll()
	startIncident(t, c).blames(finding.SlowLink, "to n3 is too long for --support-duration")
}

// delayTraffic relays TCP and UDP from one address to another, after a delay.
func delayTraffic(t *testing.T, from, to string, delay time.Duration) {
	const maxPacket = 2048
	tcp, err := net.Listen("tcp", from)
	if err != nil {
		t.Fatal(err)
	}
	udp, err := net.ListenPacket("udp", from)
	if err != nil {
		t.Fatal(err)
	}
	var running sync.WaitGroup
	t.Cleanup(running.Wait)
	closeAtEnd := func(c io.Closer) { context.AfterFunc(t.Context(), func() { _ = c.Close() }) }
	closeAtEnd(tcp)
	closeAtEnd(udp)
	running.Go(func() {
		upstreams := map[string]net.Conn{} // by sender, so that each gets its own replies
		for {
			packet := make([]byte, maxPacket)
			n, sender, err := udp.ReadFrom(packet)
			if err != nil {
				return
			}
			out := upstreams[sender.String()]
			if out == nil {
				if out, err = net.Dial("udp", to); err != nil {
					continue
				}
				upstreams[sender.String()] = out
				closeAtEnd(out)
				running.Go(func() {
					for reply := make([]byte, maxPacket); t.Context().Err() == nil; {
						if n, err := out.Read(reply); err == nil {
							_, _ = udp.WriteTo(reply[:n], sender)
						}
					}
				})
			}
			time.AfterFunc(delay, func() { _, _ = out.Write(packet[:n]) })
		}
	})
	running.Go(func() {
		for in, err := tcp.Accept(); err == nil; in, err = tcp.Accept() {
			out, err := net.Dial("tcp", to)
			if err != nil {
				_ = in.Close()
				continue
			}
			closeAtEnd(in)
			closeAtEnd(out)
			running.Go(func() { _, _ = io.Copy(in, out); _ = in.Close() })
			running.Go(func() { copyAfter(out, in, delay); _ = out.Close() })
		}
	})
}

// copyAfter is like io.Copy, but delays each chunk without limiting the throughput.
func copyAfter(to io.Writer, from io.Reader, delay time.Duration) {
	previous := make(chan struct{})
	for close(previous); ; {
		chunk := make([]byte, 16<<10)
		n, err := from.Read(chunk)
		if err != nil {
			<-previous
			return
		}
		before, done := previous, make(chan struct{})
		time.AfterFunc(delay, func() {
			<-before
			_, _ = to.Write(chunk[:n]) // the other direction notices a failure
			close(done)
		})
		previous = done
	}
}
