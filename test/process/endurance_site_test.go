package process

import (
	"context"
	"crypto/tls"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"net/http"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"github.com/flotilla-kv/flotilla/internal/certs"
	"github.com/flotilla-kv/flotilla/internal/ctxtime"
	"github.com/flotilla-kv/flotilla/test/testcluster"
)

const (
	enduringAdmin    = "root"
	enduringKeyspace = "orders"
	// recoveryTimeout is how long a cluster may take to become healthy after an event.
	recoveryTimeout = 2 * time.Minute
)

// tenants returns the users. Each owns the prefix of its name, and kube also owns the keyspace.
func tenants() []string { return []string{"pay", "web", "media", "kube", "ads"} }

// enduringSite is a cluster whose nodes have their own network namespaces and memory limits.
type enduringSite struct {
	*cluster
	e       *endurance
	name    string
	members []*member
	clients map[string]*tenantClients
}

// member is a machine of a site. Its ID is its number in the network.
type member struct {
	*process
	api, etcd string
	key       storeKey // zero if its store is plain
	// inRotation is the result of the last health check, as a load balancer would make it.
	inRotation atomic.Bool
	// inMaintenance is set from the moment an operation takes the member out, until the event ends.
	inMaintenance atomic.Bool
}

func (e *endurance) env(user string) []string {
	return []string{
		"FLOTILLA_CERTS=" + e.certs(), "FLOTILLA_USER=" + user, "FLOTILLA_BACKUP=" + e.backup(),
		"FLOTILLA_BACKUP_KEY=" + filepath.Join(e.dir, "backup.key"),
	}
}

// newSite returns a site of the previous release, on the machines from first to last.
func (e *endurance) newSite(name string, cgroup testcluster.Cgroup, first, last int) *enduringSite {
	s := &enduringSite{cluster: newCluster(e.t, 0), e: e, name: name, clients: map[string]*tenantClients{}}
	s.Bin = e.previous
	s.Wrapper = slices.Concat(within(e.network.hub()), []string{"env"}, e.env(enduringAdmin))
	for i := first; i <= last; i++ {
		at := func(port string) string { return e.network.address(i, port, ":") }
		m := &member{api: at("7241"), etcd: at("2379"), process: &process{
			T: e.t, ID: i, Listen: at("7001"), HTTP: at("7081"), Executable: s.Binary("flotilla-node"),
			Data: filepath.Join(e.dir, fmt.Sprint(i)), LogPath: filepath.Join(e.out, fmt.Sprintf("machine-%d.log", i)),
		}}
		m.Flags = []string{
			"start", "--data", m.Data, "--listen", m.Listen, "--http", m.HTTP, "--api", m.api, "--etcd", m.etcd,
			"--certs", e.certs(), "--init",
		}
		if i != first {
			m.Flags[len(m.Flags)-1] = "--join=" + s.Nodes[0].Listen
		}
		e.must(cgroup.Confine(e.t, m.process).LimitMemory(enduringMemory))
		// "ip netns exec" mounts a new /sys, in which the node would not find its memory limit.
		m.Wrapper = append(m.Wrapper, "nsenter", "--net=/run/netns/"+e.network.of(i))
		s.members, s.Nodes = append(s.members, m), append(s.Nodes, m.process)
	}
	return s
}

func (e *endurance) createSites() {
	cgroup, err := testcluster.OwnCgroup(e.t, "memory")
	e.must(err)
	e.primary = e.newSite("primary", cgroup, 1, enduringNodes)
	e.standby = e.newSite("standby", cgroup, enduringNodes+1, enduringNodes+1)
	run := func(command string) { e.primary.wantCode(0, strings.Fields(command)...) }
	run("cert create-ca")
	names := enduringKeyspace + ".keyspace"
	for i := 1; i <= e.network.nodes; i++ {
		names += " " + e.network.address(i, "", "")
	}
	run("cert node " + names)
	for _, user := range append(tenants(), enduringAdmin, "backup") {
		run("cert client " + user)
	}
	for _, s := range []*enduringSite{e.primary, e.standby} {
		for _, m := range s.members {
			e.start(m.process)
		}
		s.awaitRecovery()
	}
	run("access grant backup admin --all")
	for _, user := range tenants() {
		run(fmt.Sprintf("access grant %s admin %[1]s/", user))
		run("ranges split --at " + user + "/")
	}
	// The outbox's transactions, which detect any loss, then commit across ranges.
	run("ranges split --at " + outboxPrefix)
	run("access grant kube read,write --keyspace " + enduringKeyspace)
	run("etcd create " + enduringKeyspace + " --retention 5m")
	run("backup init")
	e.agent = e.primary.spawn("backup", "agent", e.primary.Binary("flotilla"), "backup run --base-interval 600s")
	e.primary.awaitOutput("status", "last verified base")
	e.follower = e.standby.spawn("backup", "standby", e.standby.Binary("flotilla"), "standby run")
	e.standby.awaitOutput("mode", "behind")
}

// command returns a client of the site, which has not started.
func (s *enduringSite) command(user, name, executable, args string) *process {
	return &process{
		T: s.T, Executable: executable, Env: s.e.env(user), Wrapper: within(s.e.network.hub()),
		Flags:   append(strings.Fields(args), "--endpoints", strings.Join(s.Endpoints(), ",")),
		LogPath: filepath.Join(s.e.out, name+".log"),
	}
}

// spawn runs a client of the site in the background.
func (s *enduringSite) spawn(user, name, executable, args string) *process {
	p := s.command(user, name, executable, args)
	s.e.start(p)
	s.T.Cleanup(p.Kill)
	return p
}

// runSlowly runs a command that must succeed, and whose time grows with the length of the run.
func (s *enduringSite) runSlowly(name, args string) {
	p := s.command(enduringAdmin, name, s.Binary("flotilla"), args)
	p.Start()
	cmd := p.Cmd
	if output := p.AwaitExit(2*time.Minute + *enduranceLength/4); !cmd.ProcessState.Success() {
		s.T.Fatalf("flotilla %s ended with %v:\n%s", args, cmd.ProcessState, output)
	}
}

// awaitRecovery waits until all nodes are live, and have caught up.
func (s *enduringSite) awaitRecovery() {
	s.T.Helper()
	for deadline := time.Now().Add(recoveryTimeout); ; time.Sleep(time.Second) {
		r := s.Flotilla("health", "--wait", "30s", "--rollout")
		if r.Code == 0 && strings.Contains(r.Stdout, fmt.Sprintf("%d of %[1]d", len(s.members))) {
			return
		}
		s.e.checkAllAlive()
		if time.Now().After(deadline) {
			s.T.Fatalf("the %s has not recovered after %v:\n%s%s", s.name, recoveryTimeout, r.Stdout, r.Stderr)
		}
	}
}

func (e *endurance) tlsConfig(user string) *tls.Config {
	id, err := certs.LoadClient(e.certs(), user)
	e.must(err)
	return id.Client()
}

// httpClient returns an HTTP/1.1 client in a network namespace.
func (e *endurance) httpClient(user, space string) *http.Client {
	settings, connect := e.tlsConfig(user), dial(space)
	settings.NextProtos = nil
	transport := &http.Transport{
		TLSClientConfig: settings,
		DialContext: func(ctx context.Context, _, at string) (net.Conn, error) {
			return connect(ctx, at)
		},
	}
	e.t.Cleanup(transport.CloseIdleConnections)
	return &http.Client{Transport: transport}
}

// fetch returns the body of a successful GET, or nil for the status 404.
func fetch(ctx context.Context, web *http.Client, url string) ([]byte, error) {
	request, err := http.NewRequestWithContext(ctx, http.MethodGet, url, nil)
	if err != nil {
		return nil, err
	}
	return send(web, request)
}

func send(web *http.Client, request *http.Request) ([]byte, error) {
	response, err := web.Do(request)
	if err != nil {
		return nil, err
	}
	defer func() { _ = response.Body.Close() }()
	body, err := io.ReadAll(response.Body)
	switch {
	case err != nil, response.StatusCode == http.StatusNotFound && request.Method == http.MethodGet:
		return nil, err
	case response.StatusCode >= http.StatusMultipleChoices:
		return nil, fmt.Errorf("%s: %s: %s", request.URL.Host, response.Status, body)
	}
	return body, nil
}

// checkHealth polls a member once a second. A check must fail only during a fault, or the member's
// own maintenance.
func (e *endurance) checkHealth(running context.Context, web *http.Client, m *member) {
	for ctxtime.Sleep(running, time.Second) == nil {
		began, excused := e.timeline.now(), m.inMaintenance.Load()
		ctx, cancel := context.WithTimeout(context.WithoutCancel(running), 2*time.Second)
		_, err := fetch(ctx, web, "https://"+m.api+"/healthz")
		cancel()
		m.inRotation.Store(err == nil)
		excused = excused || m.inMaintenance.Load() || e.timeline.inFault(began, e.timeline.now())
		if err != nil && !excused {
			e.timeline.fail("health check", began, err)
		}
	}
}

// pick returns a random member, which is in rotation if any is.
func (s *enduringSite) pick() (m *member) {
	for _, i := range rand.Perm(len(s.members)) {
		if m = s.members[i]; m.inRotation.Load() {
			break
		}
	}
	return m
}
