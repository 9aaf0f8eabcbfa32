package process

import (
	"context"
	"encoding/json"
	"fmt"
	"maps"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"google.golang.org/grpc"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/internal/version"
	"github.com/flotilla-kv/flotilla/loadtest"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/metapb"
	"github.com/flotilla-kv/flotilla/test/testcluster"
)

// restartAs restarts a node with another binary, or with the current one if executable is empty.
func (c *cluster) restartAs(p *process, executable string) {
	c.T.Helper()
	if err := p.Stop(); err != nil {
		c.T.Errorf("node %d: %v", p.ID, err)
	}
	p.Executable = executable
	p.Start()
	c.AwaitHealthy(90 * time.Second)
}

// A cluster with TLS that the previous release has created goes forward, back and forward again,
// one node at a time. No write fails, and that release's client sees a strictly serializable history.
func TestARollingUpgradeAndItsRollbackAreStrictlySerializable(t *testing.T) {
	long(t)
	old, certs := releasedPrograms(t, previousRelease), filepath.Join(t.TempDir(), "certs")
	oldNode := filepath.Join(old, "flotilla-node")
	c := newCluster(t, 3, "--merge-below", "0", "--certs", certs)
	c.Wrapper = []string{"env", "FLOTILLA_CERTS=" + certs}
	for _, line := range []string{"cert create-ca", "cert node 127.0.0.1", "cert client root"} {
		c.wantCode(0, strings.Fields(line)...)
	}
	for _, p := range c.Nodes {
		p.Executable = oldNode
	}
	c.StartAll()
	for _, at := range []string{"w1/", "w2/", "w3/"} {
		c.eventually("ranges", "split", "--at", at)
	}
	db, err := client.Open(t.Context(), c.Endpoints(), client.WithCertificate(certs, "root"))
	noError(t, err)
	defer db.Close()
	w := startWriters(c, db, 2)
	step := func(p *process, executable string) {
		w.awaitProgress(t, 100, 60*time.Second)
		c.restartAs(p, executable)
	}
	wantVersion := func(v version.Cluster) error {
		if status := c.Flotilla("status").Stdout; !strings.Contains(status, fmt.Sprintf("(cluster version %d)", v)) {
			return fmt.Errorf("want cluster version %d:\n%s", v, status)
		}
		return nil
	}
	noError(t, wantVersion(1)) // transactions would raise it, so they begin after the first step
	step(c.Nodes[2], "")
	c.poll("the first new node to raise the version", func() error { return wantVersion(version.Oldest) })

	var verdict strings.Builder
	checker := exec.CommandContext(t.Context(), filepath.Join(old, "flotilla-loadtest"), "verify", "-o", "json",
		"--duration", "1h", "--clients", "4", "--certs", certs, "--endpoints", strings.Join(c.Endpoints(), ","))
	checker.Stdout, checker.Stderr, checker.SysProcAttr = &verdict, t.Output(), testcluster.DieWithParent()
	noError(t, checker.Start())
	step(c.Nodes[0], "")
	step(c.Nodes[1], "")
	for _, executable := range []string{oldNode, ""} {
		for _, p := range c.Nodes {
			step(p, executable)
		}
	}
	wantWords(t, c.wantCode(0, "status"), "every certificate has full access", "access grant USER metrics")
	c.Flotilla("upgrade", "finalize").ExpectLine(t, 1, `["root"]`)
	c.wantCode(0, "access", "grant", "root", "admin", "--all")
	c.wantCode(0, "upgrade", "finalize")

	noError(t, checker.Process.Signal(syscall.SIGINT))
	err = checker.Wait()
	var v loadtest.Verdict
	if json.Unmarshal([]byte(verdict.String()), &v) != nil || v.Verdict != loadtest.StrictlySerializable ||
		v.Transactions == 0 || v.NoVerdict != 0 {
		t.Errorf("the checker exited with %v:\n%s", err, &verdict)
	}
	if failed := w.fails.Load(); failed != 0 {
		t.Errorf("%d writes failed", failed)
	}
	w.verify(t, db)
}

// The previous release's Go client runs its own conformance suite against current nodes.
func TestThePreviousGoClientConforms(t *testing.T) {
	long(t)
	releasedPrograms(t, previousRelease) // skips the test in a clone without that commit
	source := t.TempDir()
	bin := filepath.Dir(testcluster.Binary(t, "flotilla-node"))
	script := `git -C ../.. archive "$1" | tar -x -C "$2" && cp -R testdata/previousclient "$2/test" &&
		cd "$2" && go test -vet=off -count=1 -buildvcs=false ./test/previousclient -bin "$3"`
	cmd := exec.CommandContext(t.Context(), "bash", "-o", "pipefail", "-c", script, "-", previousRelease, source, bin)
	cmd.Env = append(os.Environ(), "CGO_ENABLED=0")
	if out, err := cmd.CombinedOutput(); err != nil {
		t.Errorf("%v\n%s", err, out)
	}
}

// oldPeer answers the calls by which a node learns a peer's release, as releases before 0.7.0 do.
type oldPeer struct {
	adminpb.UnimplementedControlServer
	adminpb.UnimplementedAdminServer
}

func (oldPeer) Time(_ context.Context, r *adminpb.TimeRequest) (*adminpb.TimeReply, error) {
	return &adminpb.TimeReply{ClusterId: r.GetClusterId(), NodeId: 2}, nil
}

func (oldPeer) Status(context.Context, *adminpb.StatusRequest) (*adminpb.StatusReply, error) {
	self := &metapb.NodeDescriptor{NodeId: 2, NewestVersion: uint64(version.Oldest - 1)}
	return &adminpb.StatusReply{AnsweredBy: 2, Nodes: []*adminpb.NodeStatus{{Node: self}}}, nil
}

func serveOldPeer(t *testing.T, address string) {
	t.Helper()
	ln, err := net.Listen("tcp", address)
	noError(t, err)
	srv := grpc.NewServer()
	adminpb.RegisterControlServer(srv, oldPeer{})
	adminpb.RegisterAdminServer(srv, oldPeer{})
	go func() { _ = srv.Serve(ln) }() // returns on Stop
	t.Cleanup(srv.Stop)
}

func TestANodeThatIsUpgradedBesideAnOlderOneChangesNothing(t *testing.T) {
	quick(t)
	for _, release := range []string{firstRelease, secondRelease, sixthRelease} {
		t.Run(release, func(t *testing.T) {
			c := releasedCluster(t, release+"/killed")
			p := c.Nodes[0]
			before := directoryContents(t, p.Data)
			serveOldPeer(t, c.Nodes[1].Listen)
			r := testcluster.Run(t, "", testcluster.Binary(t, "flotilla-node"), p.Flags...)
			if r.Code != 1 {
				t.Errorf("exit code %d", r.Code)
			}
			wantWords(t, r.Stderr, "is unchanged", "runs a release before 0.7.0", "stop all nodes", "upgrade them to 0.7.0")
			if !maps.Equal(before, directoryContents(t, p.Data)) {
				t.Error("the directory has changed")
			}
			c.Run("", "flotilla", "kv", "get", "a", "--endpoints", c.Nodes[1].Listen).
				ExpectLine(t, 2, "runs a release before 0.7.0")
		})
	}
}

// An older node may be paused, or end the handshake because of its TLS settings.
func TestAnUpgradeWaitsForAnOlderNodeThatDoesNotAnswer(t *testing.T) {
	long(t)
	t.Run("paused", func(t *testing.T) { upgradeWaits(t, func(net.Listener) {}) })
	t.Run("hangs up", func(t *testing.T) {
		upgradeWaits(t, func(ln net.Listener) {
			for conn, err := ln.Accept(); err == nil; conn, err = ln.Accept() {
				_ = conn.Close()
			}
		})
	})
}

func upgradeWaits(t *testing.T, serve func(net.Listener)) {
	c := releasedCluster(t, fifthRelease+"/killed")
	c.KillOnCleanup()
	p := c.Nodes[0]
	before := directoryContents(t, p.Data)
	peer, err := net.Listen("tcp", c.Nodes[1].Listen)
	noError(t, err)
	defer peer.Close()
	go serve(peer)
	p.Start()
	p.AwaitLog("accepts connections but does not answer", time.Minute)
	if !maps.Equal(before, directoryContents(t, p.Data)) {
		t.Error("the directory has changed")
	}
	noError(t, peer.Close())
	c.Nodes[1].Start()
	c.Nodes[2].Start()
	c.AwaitHealthy(90 * time.Second)
}

// The damaged node needs the others for its repair, so they must not wait for it.
func TestAFullStopUpgradeProceedsWhileANodeWaitsForItsRepair(t *testing.T) {
	long(t)
	c := releasedCluster(t, sixthRelease+"/stopped")
	c.KillOnCleanup()
	corruptFile(c.Nodes[0], "engine/MANIFEST-*")
	c.Nodes[0].Start()
	c.Nodes[0].AwaitLog("asking the cluster to replace this node", time.Minute)
	c.Nodes[1].Start()
	c.Nodes[2].Start()
	c.eventually("kv", "get", "counter")
}
