package process

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"os/exec"
	"regexp"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"google.golang.org/grpc"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/client/recipes"
	"github.com/flotilla-kv/flotilla/console"
	"github.com/flotilla-kv/flotilla/internal/finding"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/ops/observe"
	"github.com/flotilla-kv/flotilla/ops/record"
)

// Each test causes an incident beside an ordinary load, and checks that both the CLI and the
// console's API name the culprit.

// consoleAPI signs in to a new console, and returns a function that fetches one of its routes.
func consoleAPI(t *testing.T, cl *client.Client) func(path string) string {
	t.Helper()
	ln, err := console.Listen("127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	s := console.New(console.Config{Client: cl})
	var serving sync.WaitGroup
	serving.Go(func() { _ = s.Serve(t.Context(), ln) })
	t.Cleanup(serving.Wait)
	return signIn(t, "http://"+ln.Addr().String(), s.NewURL(ln.Addr(), "/"))
}

// signIn redeems a console's one-time URL, and returns a function that fetches one of its routes.
func signIn(t *testing.T, origin, oneTimeURL string) func(path string) string {
	session := ""
	fetch := func(url string) string {
		request, _ := http.NewRequestWithContext(t.Context(), http.MethodGet, url, nil)
		request.Header.Set("Authorization", "Bearer "+session)
		response, err := http.DefaultClient.Do(request)
		if err != nil {
			t.Fatal(err)
		}
		defer response.Body.Close()
		body, _ := io.ReadAll(response.Body)
		return string(body)
	}
	page := fetch(oneTimeURL)
	session = regexp.MustCompile(`name="session" content="(\w+)"`).FindStringSubmatch(page)[1]
	return func(path string) string { return fetch(origin + path) }
}

// repeat calls f at an interval until the test ends.
func repeat(t *testing.T, interval time.Duration, f func(ctx context.Context, i int)) {
	var running sync.WaitGroup
	t.Cleanup(running.Wait)
	running.Go(func() {
		for i := 0; t.Context().Err() == nil; i++ {
			f(t.Context(), i)
			time.Sleep(interval)
		}
	})
}

// incident is a cluster with an ordinary load, and its console.
type incident struct {
	*cluster
	api func(path string) string
}

func newIncident(t *testing.T, c *cluster, open func() *client.Client) incident {
	cl := open()
	repeat(t, 50*time.Millisecond, func(ctx context.Context, i int) {
		_, _ = cl.Put(ctx, fmt.Appendf(nil, "orders/%d", i), []byte("v"))
	})
	return incident{c, consoleAPI(t, open())}
}

func startIncident(t *testing.T, c *cluster) incident {
	return newIncident(t, c, func() *client.Client { return c.Open() })
}

// shows waits until a command and a route both print all the words.
func (in incident) shows(command, route string, words ...string) {
	in.T.Helper()
	for _, source := range []func() string{
		func() string { return in.api(route) },
		func() string { r := in.Flotilla(strings.Fields(command)...); return r.Stdout + r.Stderr },
	} {
		in.poll(command+" and "+route, func() error {
			text := source()
			if slices.ContainsFunc(words, func(w string) bool { return !strings.Contains(text, w) }) {
				return fmt.Errorf("want %q in:\n%s", words, text)
			}
			return nil
		})
	}
}

// finds waits until top and the Activity page both have a finding with all the words.
func (in incident) finds(kind finding.Kind, words ...string) {
	in.T.Helper()
	in.poll("a finding of kind "+string(kind), func() error {
		var top, status struct{ Findings []finding.Finding } // the page merges their findings
		_ = json.Unmarshal([]byte(in.api("/api/top")), &top)
		_ = json.Unmarshal([]byte(in.api("/api/status")), &status)
		for _, f := range slices.Concat(top.Findings, status.Findings) {
			missing := func(w string) bool { return !strings.Contains(f.Text, w) }
			if f.Kind == kind && !slices.ContainsFunc(words, missing) {
				return nil
			}
		}
		return fmt.Errorf("want %q in %+v", words, top.Findings)
	})
	for _, word := range words {
		in.awaitOutput("top --once", word)
	}
	in.agree(kind, "")
}

// findings returns the list of each front end.
func (in incident) findings() map[string][]finding.Finding {
	all := map[string][]finding.Finding{}
	for source, text := range map[string]string{
		"status": in.Flotilla("status", "-o", "json").Stdout, "top": in.Flotilla("top", "-o", "json").Stdout,
		"the Overview page": in.api("/api/status"),
	} {
		var report struct{ Findings []finding.Finding }
		_ = json.Unmarshal([]byte(text), &report) // an error lists nothing
		all[source] = report.Findings
	}
	return all
}

// agree waits until status has a finding of a kind with a remedy, and top and the console show it
// and every problem of status, with the same remedy.
func (in incident) agree(kind finding.Kind, remedy string) {
	in.T.Helper()
	in.poll("the same findings everywhere", func() error {
		all, seen := in.findings(), false
		for _, want := range all["status"] {
			if seen = seen || want.Kind == kind && strings.Contains(want.Advice, remedy); want.Kind != kind &&
				want.Severity != finding.Problem {
				continue
			}
			for source, found := range all {
				if !slices.ContainsFunc(found, func(f finding.Finding) bool {
					return f.Kind == want.Kind && f.Advice == want.Advice && slices.Equal(f.Nodes, want.Nodes)
				}) {
					return fmt.Errorf("%s lacks %+v: %+v", source, want, found)
				}
			}
		}
		if !seen {
			return fmt.Errorf("status lacks %s with %q: %+v", kind, remedy, all["status"])
		}
		return nil
	})
}

func TestIncidentHotKey(t *testing.T) {
	long(t)
	in := startIncident(t, startCluster(t, 3))
	for range 3 {
		cl := in.Open()
		// Batches keep the key hot even if each round trip is slow.
		gets := slices.Repeat([]client.Op{client.GetOp([]byte("config/flags"))}, 50)
		repeat(t, 50*time.Millisecond, func(ctx context.Context, _ int) { cl.Batch(ctx, gets) })
	}
	in.finds(finding.HotKey, "config/flags")
	in.shows("hot", "/api/activity/hot", "config/flags")
}

// startWithSlowDisk starts three nodes, and delays every sync of n2.
func startWithSlowDisk(t *testing.T) *cluster {
	slow := strings.Fields("strace -D -f -qq --seccomp-bpf -o /dev/null -e trace=fdatasync,fsync -e inject=fdatasync,fsync:delay_enter=150000")
	if exec.Command(slow[0], append(slow[1:], "true")...).Run() != nil {
		t.Skip("SKIPPED: a slow disk needs strace, and permission to trace")
	}
	c := newCluster(t, 3)
	c.Nodes[1].Wrapper = slow
	c.StartAll()
	return c
}

func TestIncidentNodesAreLost(t *testing.T) {
	long(t)
	in := startIncident(t, startCluster(t, 3))
	in.Nodes[2].Kill()
	in.finds(finding.UnderReplicated, "ranges under-replicated")
	in.agree(finding.Down, "start n3")
	in.Nodes[1].Kill()
	in.agree(finding.QuorumLost, "flotilla recover --gone n2,n3")
}

func TestIncidentBackupIsBehind(t *testing.T) {
	long(t)
	in := startIncident(t, startCluster(t, 1))
	cl := in.Open()
	version, err := cl.Put(t.Context(), []byte("k"), nil)
	if err != nil {
		t.Fatal(err)
	}
	if _, err := record.New(cl).PutBackup(t.Context(), record.Backup{
		Header: record.Header{Name: "b"}, Target: "/backups", Timeline: "t1",
		Checkpoint: hlc.Timestamp(version), MaxLag: time.Second,
	}); err != nil {
		t.Fatal(err)
	}
	in.agree(finding.Backup, "start flotilla backup run")
}

// Without a quorum, the search for locks fails again and again.
func TestToolsDoNotCountAsFailingUsers(t *testing.T) {
	long(t)
	c := startCluster(t, 3)
	c.Nodes[0].Kill()
	c.Nodes[1].Kill()
	for range 3 {
		c.Flotilla("locks", "--timeout", "3s")
	}
	var top observe.Top
	r := c.Flotilla("top", "-o", "json", "--window", "1m")
	if err := json.Unmarshal([]byte(r.Stdout), &top); err != nil || top.Total.Errors > 0 {
		t.Errorf("%v: %s%s", err, r.Stdout, r.Stderr)
	}
}

func TestIncidentLockNeverReleased(t *testing.T) {
	long(t)
	in := startIncident(t, startCluster(t, 3))
	cl := in.Open()
	session := func(name string) *client.Session {
		s, err := cl.NewSession(t.Context(), time.Minute, client.WithSessionName(name))
		if err != nil {
			t.Fatal(err)
		}
		return s
	}
	holder, waiter := session("billing-7"), session("billing-8")
	mutex := recipes.NewMutex(cl, []byte("jobs/invoices"))
	if _, err := mutex.Lock(t.Context(), holder); err != nil {
		t.Fatal(err)
	}
	acquired := make(chan error, 1)
	go func() {
		_, err := mutex.Lock(t.Context(), waiter)
		acquired <- err
	}()
	release := "session end " + holder.ID().String()
	in.shows("locks", "/api/activity/locks", "jobs/invoices", "billing-7", "PID", "waiting", release)
	in.shows("locks -o json", "/api/activity/locks", `"waiting":1`)
	in.shows("top --once", "/api/activity/locks",
		"jobs/invoices", "has been held for", "billing-7", "with 1 waiter", release)
	in.shows("top -o json", "/api/activity/locks", `"kind":"stuck_lock"`)
	if r := in.Flotilla(strings.Fields(release)...); r.Code != 0 {
		t.Fatal(r.Stderr)
	}
	if err := <-acquired; err != nil {
		t.Fatal(err)
	}
}

func TestIncidentClientFloods(t *testing.T) {
	long(t)
	in := startIncident(t, startCluster(t, 3))
	from := &net.Dialer{LocalAddr: &net.TCPAddr{IP: net.IPv4(127, 0, 0, 66)}}
	cl, err := client.Open(t.Context(), in.Endpoints(), client.WithDialOptions(
		grpc.WithContextDialer(func(ctx context.Context, address string) (net.Conn, error) {
			return from.DialContext(ctx, "tcp", address)
		})))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = cl.Close() })
	repeat(t, 20*time.Millisecond, func(ctx context.Context, i int) {
		var ops []client.Op
		for j := range 100 {
			ops = append(ops, client.GetOp(fmt.Appendf(nil, "items/%d/%d", i, j)))
		}
		cl.Batch(ctx, ops)
	})
	in.finds(finding.BusyClient, "127.0.0.66:")
	in.shows("clients", "/api/activity/clients", "127.0.0.66:")
}

func TestIncidentNodeCutOffInOneDirection(t *testing.T) {
	long(t)
	c, network := startApart(t, 3)
	in := newIncident(t, c, func() *client.Client { return c.openIn(network.hub(), c.Endpoints()...) })
	network.blockOneWay(3, 1)
	network.blockOneWay(3, 2)
	in.finds(finding.Link, "packets from n3 to n1 and n2 are lost")
	in.poll("advice about the network", func() error {
		if text := in.Flotilla("status").Stdout; !strings.Contains(text, "the other nodes and n3") {
			return errors.New(text)
		}
		return nil
	})
}

func TestNodesThatHangHideNoOtherReplica(t *testing.T) {
	long(t)
	c := startCluster(t, 3)
	show := func() string {
		r := c.Run("", "flotilla", "ranges", "show", "r2", "--endpoints", c.Nodes[2].Listen)
		return r.Stdout + r.Stderr
	}
	show() // n3 connects to the others, so that its next requests hang
	c.Nodes[0].Signal(syscall.SIGSTOP)
	c.Nodes[1].Signal(syscall.SIGSTOP)
	state := regexp.MustCompile(`(?m)^\s*n3 .*(leader|follower|candidate)`)
	for range 2 { // the second time, n3 knows no leader and first waits for the driver
		if text := show(); !state.MatchString(text) {
			t.Errorf("want the Raft state of n3 in:\n%s", text)
		}
	}
}
