//go:build clients

package etcdclients

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"flag"
	"fmt"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
)

var maxPause = flag.Duration("max-pause", 0, "fail if a migration pauses the writes of Kubernetes for longer")

// kubeadmConfig sets all that kubeadm would otherwise look up on the machine or the network.
const kubeadmConfig = `apiVersion: kubeadm.k8s.io/v1beta4
kind: InitConfiguration
localAPIEndpoint: {advertiseAddress: 192.0.2.1}
nodeRegistration: {name: control-1, criSocket: "unix://%[1]s/none"}
---
apiVersion: kubeadm.k8s.io/v1beta4
kind: ClusterConfiguration
kubernetesVersion: %[2]s
certificatesDir: %[1]s
`

// pki is a directory like /etc/kubernetes/pki.
type pki string

func kubeadmCertificates(t *testing.T) pki {
	need(t, "a release of Kubernetes, with kubeadm in PATH", "kubeadm", "version")
	version, _ := exec.Command("kubeadm", "version", "-o", "short").Output()
	p := pki(t.TempDir())
	if err := os.WriteFile(p.file("config"), fmt.Appendf(nil, kubeadmConfig, p, version), 0o600); err != nil {
		t.Fatal(err)
	}
	for _, name := range []string{"etcd-ca", "etcd-server", "apiserver-etcd-client"} {
		cmd := exec.Command("kubeadm", "init", "phase", "certs", name, "--config", p.file("config"))
		if out, err := cmd.CombinedOutput(); err != nil {
			t.Fatalf("%s: %v\n%s", cmd, err, out)
		}
	}
	return p
}

func (p pki) file(name string) string { return filepath.Join(string(p), name) }

// serverFlags returns etcd's flags for TLS, each with a prefix.
func (p pki) serverFlags(prefix string) []string {
	return []string{
		prefix + "cert-file=" + p.file("etcd/server.crt"), prefix + "key-file=" + p.file("etcd/server.key"),
		prefix + "trusted-ca-file=" + p.file("etcd/ca.crt"), prefix + "client-cert-auth",
	}
}

// clientFlags returns the named flags for the CA, and for the API server's certificate and key.
func (p pki) clientFlags(ca, cert, key string) []string {
	return []string{
		ca, p.file("etcd/ca.crt"), cert, p.file("apiserver-etcd-client.crt"),
		key, p.file("apiserver-etcd-client.key"),
	}
}

// dial waits until an endpoint serves reads.
func (p pki) dial(t *testing.T, endpoint string) *grpc.ClientConn {
	t.Helper()
	pair, err := tls.LoadX509KeyPair(p.file("apiserver-etcd-client.crt"), p.file("apiserver-etcd-client.key"))
	if err != nil {
		t.Fatal(err)
	}
	config := &tls.Config{Certificates: []tls.Certificate{pair}, RootCAs: x509.NewCertPool()}
	ca, _ := os.ReadFile(p.file("etcd/ca.crt"))
	config.RootCAs.AppendCertsFromPEM(ca)
	conn, err := grpc.NewClient(endpoint, grpc.WithTransportCredentials(credentials.NewTLS(config)))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = conn.Close() })
	await(t, endpoint+" serves reads", func() bool {
		_, err := pb.NewKVClient(conn).Range(t.Context(), &pb.RangeRequest{Key: []byte("k")})
		return err == nil
	})
	return conn
}

// behindBalancer returns a client whose new connections go to the API server in backend.
func behindBalancer(t *testing.T, backend *atomic.Pointer[apiServer]) *apiServer {
	transport := backend.Load().client.Transport.(*http.Transport).Clone()
	transport.MaxConnsPerHost = 1 // or each writer would start a handshake
	transport.DialContext = func(ctx context.Context, network, _ string) (net.Conn, error) {
		return new(net.Dialer).DialContext(ctx, network, address(backend.Load().port))
	}
	return &apiServer{t: t, client: &http.Client{Transport: transport}}
}

// A control plane moves under load, as described in docs/guide/etcd-migration.md. Neither a watcher
// of the API server nor one of etcd may miss an event or have to list again.
func TestKubernetesMigratesWhileRunning(t *testing.T) {
	need(t, "a release of Kubernetes, with kube-apiserver in PATH", "kube-apiserver", "--version")
	p, from, peer := kubeadmCertificates(t), "https://"+address(etcdPorts), "http://"+address(etcdPorts+1)
	etcd := start(t, exec.Command(built(t, "etcd"), append(p.serverFlags("--"), "--data-dir", t.TempDir(),
		"--listen-client-urls", from, "--advertise-client-urls", from, "--listen-peer-urls", peer,
		"--initial-advertise-peer-urls", peer, "--initial-cluster", "default="+peer)...), syscall.SIGKILL)
	theirs := p.dial(t, address(etcdPorts))
	var ours *grpc.ClientConn
	var to []string
	for i := range 3 {
		cmd := flotillaMember(t, i)
		cmd.Args = append(cmd.Args, p.serverFlags("--etcd-")...)
		start(t, cmd, syscall.SIGKILL)
		ours, to = p.dial(t, address(peerPort(i)+2)), append(to, "https://"+address(peerPort(i)+2))
	}
	flags := append(p.clientFlags("--etcd-cafile", "--etcd-certfile", "--etcd-keyfile"),
		"--etcd-compaction-interval=5m")
	old := startAPIServerAt(t, apiServerPort, from, flags...)
	var backend atomic.Pointer[apiServer]
	backend.Store(old)
	u := startUpdates(t, behindBalancer(t, &backend), 500)

	// This watcher stops at a revision before the snapshot, and resumes only after the cutover.
	resumeAt := allKeys(t.Context(), t, theirs).Header.Revision + 1
	args := append(p.clientFlags("--from-cacert", "--from-cert", "--from-key"), "--from", from)
	args = append([]string{"etcd", "migrate", "default"}, args...)
	m := startMigration(t, args...)
	m.awaitVerified(t, resumeAt)
	next := startAPIServerAt(t, apiServerPort+1, strings.Join(to, ","), flags...)
	u.enter("before")
	<-time.After(2 * quietTime)
	m.awaitVerified(t, 0)
	t.Logf("the lag is %d revisions", m.latest.Load().Lag)

	u.enter("cutover")
	_ = old.cmd.Process.Kill()
	began := time.Now()
	t.Log(runFlotilla(t, append(args, "--cutover")...))
	t.Logf("the cutover took %v", time.Since(began).Round(time.Millisecond))
	backend.Store(next)
	<-time.After(quietTime)
	u.enter("after")
	runFlotilla(t, args...) // no client has written to etcd
	_ = etcd.Process.Kill()
	<-time.After(quietTime)
	u.stop()
	u.writers.Wait()
	u.enter("end")
	checkUpdates(t, u)
	checkResumedWatch(t, ours, resumeAt, len(u.acked))
}

// checkUpdates requires that the watcher of the API servers has seen every update.
func checkUpdates(t *testing.T, u *updates) {
	await(t, "the watcher has seen every update", func() bool {
		u.mu.Lock()
		defer u.mu.Unlock()
		for change := range u.acked {
			if _, seen := u.seen[change]; !seen {
				return false
			}
		}
		return true
	})
	u.mu.Lock()
	defer u.mu.Unlock()
	var times []time.Time
	for _, ack := range u.acked {
		u.results[ack.phase].acked++
		if ack.phase != "start" {
			times = append(times, ack.at)
		}
	}
	slices.SortFunc(times, time.Time.Compare)
	pause := time.Duration(0)
	for i := 1; i < len(times); i++ {
		pause = max(pause, times[i].Sub(times[i-1]))
	}
	if t.Logf("writes paused for %v", pause.Round(time.Millisecond)); *maxPause > 0 && pause > *maxPause {
		t.Errorf("the pause is longer than %v", *maxPause)
	}
	for _, phase := range []string{"before", "cutover", "after"} {
		r := u.results[phase]
		t.Logf("%s: %.0f updates/s, %d calls failed", phase, float64(r.acked)/r.took.Seconds(), r.failed)
		if r.relists > 0 || r.acked == 0 || phase != "cutover" && r.failed > 0 {
			t.Errorf("%s: %d relists, last error: %v", phase, r.relists, r.lastError)
		}
	}
}

// checkResumedWatch requires every revision from the given one, and each version of each key.
func checkResumedWatch(t *testing.T, conn *grpc.ClientConn, from int64, acked int) {
	last, at, events := allKeys(t.Context(), t, conn).Header.Revision, from-1, 0
	err := watchAll(t.Context(), conn, from, func(e *mvccpb.Event) bool {
		if e.Kv.ModRevision != at && e.Kv.ModRevision != at+1 ||
			e.Type == mvccpb.Event_PUT && e.Kv.Version != e.PrevKv.GetVersion()+1 {
			t.Fatalf("after revision %d, got %.300s", at, e)
		}
		at, events = e.Kv.ModRevision, events+1
		return at < last
	})
	if err != nil {
		t.Fatal(err)
	}
	t.Logf("%d updates were acknowledged; the resumed watch got %d events", acked, events)
}
