// This file is added to a copy of etcd's package tests/framework/integration. Each of its methods
// replaces the one of the same name, so that a member is a flotilla-node process.

package integration

import (
	"cmp"
	"context"
	"crypto/tls"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/url"
	"os"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"go.etcd.io/etcd/client/pkg/v3/testutil"
	"go.etcd.io/etcd/client/pkg/v3/transport"
	"go.etcd.io/etcd/client/pkg/v3/types"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3rpc"

	"github.com/flotilla-kv/flotilla/test/testcluster"
	"github.com/flotilla-kv/flotilla/test/testport"
	"github.com/flotilla-kv/flotilla/test/wait"
)

// process is the node of a member.
type process struct {
	*testcluster.Node
	cluster *testcluster.Cluster
	etcd    string // the address of its etcd port
	quota   int64  // the member's setting when it last started
}

var processes sync.Map // *Member to *process

func processOf(m *Member) *process {
	p, _ := processes.Load(m)
	return p.(*process)
}

func (m *Member) listenGRPC() error {
	for _, ln := range append(m.PeerListeners, m.ClientListeners...) {
		_ = ln.Close()
	}
	return nil
}

// sharedTB turns the stand-in that starts a package's shared cluster into a testing.TB. The methods
// of testutil.TB take precedence, and package testcluster needs no others except Context.
type sharedTB struct {
	testutil.TB
	missingMethods
}

type missingMethods struct{ testing.TB }

func (sharedTB) Context() context.Context { return context.Background() }

func (c *Cluster) Launch(t testutil.TB) {
	tb, ok := t.(testing.TB)
	if !ok {
		tb = sharedTB{TB: t}
	}
	nodes := &testcluster.Cluster{T: tb, Bin: os.Getenv("FLOTILLA_BIN")}
	replication := []string{"--replication", fmt.Sprint(len(c.Members) | 1)}
	for _, m := range c.Members {
		address := testport.Draw(tb, 1)[0]
		flags := slices.Concat([]string{"--etcd", address}, replication, nodeFlags(c.Cfg))
		processes.Store(m, &process{nodes.Add(flags...), nodes, address, m.QuotaBackendBytes})
		_, m.Port, _ = net.SplitHostPort(address)
		m.UseTCP = true
		m.ClientURLs = types.URLs{url.URL{Scheme: m.clientScheme(), Host: address}}
		m.GRPCURL = m.ClientURLs[0].String()
		if m.ClientTLSInfo != nil && !m.UseIP {
			m.GRPCURL = "https://localhost:" + m.Port
		}
	}
	// The replication factor must be odd. With one more node, which is down, an even number of
	// members has the same quorum as in etcd.
	var spare *testcluster.Node
	if len(c.Members)%2 == 0 {
		spare = nodes.Add(replication...)
	}
	nodes.StartAll()
	if r := nodes.Flotilla(keyspaceCommand(c.Cfg)...); r.Code != 0 {
		tb.Fatalf("create the keyspace: %s", r.Stderr)
	}
	if spare != nil {
		spare.Kill()
	}
	for _, m := range c.Members {
		if err := connect(m); err != nil {
			tb.Fatal(err)
		}
		m.WaitOK(t)
	}
	tb.Logf("started Flotilla nodes")
}

func nodeFlags(cfg *ClusterConfig) (flags []string) {
	progress := cmp.Or(cfg.WatchProgressNotifyInterval, v3rpc.GetProgressReportInterval())
	flags = []string{"--etcd-watch-progress-notify-interval", progress.String()}
	info := cfg.ClientTLS
	if info == nil {
		return flags
	}
	for flag, path := range map[string]string{
		"--etcd-cert-file": info.CertFile, "--etcd-key-file": info.KeyFile,
		"--etcd-trusted-ca-file": info.TrustedCAFile, "--etcd-client-crl-file": info.CRLFile,
	} {
		if path != "" {
			flags = append(flags, flag, path)
		}
	}
	for _, suite := range info.CipherSuites {
		flags = append(flags, "--etcd-cipher-suites", tls.CipherSuiteName(suite))
	}
	if info.MinVersion == tls.VersionTLS13 {
		flags = append(flags, "--etcd-tls-min-version", "TLS1.3")
	}
	return flags
}

func keyspaceCommand(cfg *ClusterConfig) []string {
	return []string{ // 0 selects the default, as in etcd
		"etcd", "create", "default", "--quota", fmt.Sprint(cfg.QuotaBackendBytes),
		"--max-txn-ops", fmt.Sprint(cfg.MaxTxnOps), "--max-request-bytes", fmt.Sprint(cfg.MaxRequestBytes),
	}
}

// connect waits for a member's port, and gives the member its bridge and its client.
func connect(m *Member) (err error) {
	p := processOf(m)
	wait.For(p.T, "the etcd port", func() bool {
		conn, err := net.Dial("tcp", p.etcd)
		return err == nil && conn.Close() == nil
	})
	if m.UseBridge {
		socket := "localhost:" + m.Port
		ln, err := transport.NewUnixListener(socket)
		if err != nil {
			return err
		}
		m.GRPCBridge, m.GRPCURL = newBridge(dialer{"tcp", p.etcd}, ln), "unix://"+socket
		if m.ClientTLSInfo != nil {
			m.GRPCURL = "unixs://" + socket
		}
	}
	if m.Client == nil {
		m.Client, err = NewClientV3(m)
	}
	return err
}

func (m *Member) Launch() error {
	p := processOf(m)
	p.Start()
	if p.quota != m.QuotaBackendBytes {
		p.quota = m.QuotaBackendBytes
		if r := p.cluster.Flotilla("etcd", "create", "default", "--quota", fmt.Sprint(p.quota)); r.Code != 0 {
			return fmt.Errorf("change the quota: %s", r.Stderr)
		}
	}
	return connect(m)
}

func (m *Member) Restart(testutil.TB) error { return m.Launch() }

func (m *Member) Close() {
	if m.GRPCBridge != nil {
		m.GRPCBridge.Close()
		m.GRPCBridge = nil
	}
	if p, ok := processes.Load(m); ok {
		p.(*process).Kill()
	}
}

func (m *Member) ID() types.ID { return types.ID(processOf(m).ID) }

func (m *Member) ElectionTimeout() time.Duration { return time.Second }

func (m *Member) WaitOK(testutil.TB) {
	wait.For(processOf(m).T, "a leader", func() bool { return reports(m, "etcd_server_has_leader 1") })
}

func (m *Member) ReadyNotify() <-chan struct{} {
	m.WaitOK(nil)
	ready := make(chan struct{})
	close(ready)
	return ready
}

// reports tells whether a running member serves a sample.
func reports(m *Member, sample string) bool {
	web := &http.Client{Transport: &http.Transport{DisableKeepAlives: true}, Timeout: RequestTimeout}
	resp, err := web.Get("http://" + processOf(m).HTTP + "/metrics/etcd/default")
	if err != nil {
		return false
	}
	defer resp.Body.Close()
	page, _ := io.ReadAll(resp.Body)
	return strings.Contains(string(page), "\n"+sample+"\n")
}

func (c *Cluster) waitMembersForLeader(_ context.Context, tb testing.TB, members []*Member) (leader int) {
	wait.For(tb, "a leader that all members reach", func() bool {
		leader = -1
		for i, m := range members {
			if processOf(m).Cmd != nil && !reports(m, "etcd_server_has_leader 1") {
				return false
			} else if reports(m, "etcd_server_is_leader 1") {
				leader = i
			}
		}
		return leader >= 0
	})
	return leader
}

func (c *Cluster) WaitMembersNoLeader(members []*Member) {
	for _, m := range members {
		if p := processOf(m); p.Cmd != nil {
			wait.For(p.T, "no leader", func() bool { return reports(m, "etcd_server_has_leader 0") })
		}
	}
}

// The remaining methods control a member's Raft transport, or start members in the test process.

func (m *Member) Pause() { processOf(m).T.Skip("pauses a member's Raft transport") }

func (c *Cluster) addMember(t testutil.TB) types.URLs {
	t.Skip("adds an etcd member")
	return nil
}

func (c *Cluster) AddAndLaunchLearnerMember(t testutil.TB) { t.Skip("adds an etcd member") }

func (c *Cluster) RemoveMember(t testutil.TB, _ *clientv3.Client, _ uint64) error {
	t.Skip("removes an etcd member")
	return nil
}
