// Package etcdsuite runs etcd's own tests against real nodes: its integration tests, its robustness
// model and its alert rules. They all come from module dependencies.
package etcdsuite

import (
	"encoding/json"
	"flag"
	"fmt"
	"io"
	"net/http"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"

	"github.com/flotilla-kv/flotilla/test/testcluster"
	"github.com/flotilla-kv/flotilla/test/testport"
	"github.com/flotilla-kv/flotilla/test/wait"
)

const (
	root      = "../.."
	nodeCount = 3
)

var binFlag = flag.String("bin", root+"/bin", `the directory that "make build" has written`)

func binDir(t *testing.T) string {
	t.Helper()
	dir, err := filepath.Abs(*binFlag)
	if err != nil {
		t.Fatal(err)
	}
	return dir
}

// run runs a command in dir, and returns its standard output.
func run(t *testing.T, dir, name string, args ...string) string {
	t.Helper()
	cmd := exec.Command(name, args...)
	var stderr strings.Builder
	cmd.Dir, cmd.Stderr = dir, &stderr
	out, err := cmd.Output()
	if err != nil {
		t.Fatalf("%s %q: %v\n%s%s", name, args, err, out, &stderr)
	}
	return string(out)
}

// moduleDir downloads a module at the version that modfile selects, and returns its directory.
func moduleDir(t *testing.T, dir, modfile, module string) string {
	t.Helper()
	var m struct{ Dir string }
	out := run(t, dir, "go", "mod", "download", "-modfile", modfile, "-json", module)
	if err := json.Unmarshal([]byte(out), &m); err != nil {
		t.Fatal(err)
	}
	return m.Dir
}

// cluster is three nodes that serve the etcd API.
type cluster struct {
	*testcluster.Cluster
	t    *testing.T
	urls []string // of the etcd ports
}

// startCluster starts the nodes on loopback, or in the namespaces of net if it is not nil.
func startCluster(t *testing.T, net *network, flags ...string) *cluster {
	t.Helper()
	c := &cluster{Cluster: &testcluster.Cluster{T: t, Bin: binDir(t)}, t: t}
	for i := range nodeCount {
		n, address := c.Add(flags...), testport.Draw(t, 1)[0]
		if net != nil {
			n.Wrapper, n.Listen, address = net.enter(i), net.host(i)+":7001", net.host(i)+":2379"
			n.Flags = []string{"start", "--data", n.Data, "--listen", n.Listen, "--insecure", "--init"}
			if i > 0 {
				n.Flags = append(n.Flags[:len(n.Flags)-1], "--join", c.Nodes[0].Listen)
			}
			n.Flags = append(n.Flags, flags...)
		}
		n.Flags = append(n.Flags, "--etcd", address)
		c.urls = append(c.urls, "http://"+address)
	}
	c.StartAll()
	if _, err := c.client(c.urls...).Get(t.Context(), "creates the keyspace"); err != nil {
		t.Fatal(err)
	}
	return c
}

func (c *cluster) client(urls ...string) *clientv3.Client {
	c.t.Helper()
	cl, err := clientv3.New(clientv3.Config{Endpoints: urls, Logger: zap.NewNop()})
	if err != nil {
		c.t.Fatal(err)
	}
	c.t.Cleanup(func() { _ = cl.Close() })
	return cl
}

// scrape returns the page /metrics of a node's etcd port. It has Prometheus's default timeout.
func (c *cluster) scrape(node int) (string, error) {
	resp, err := (&http.Client{Timeout: 10 * time.Second}).Get(c.urls[node] + "/metrics")
	if err != nil {
		return "", err
	}
	defer func() { _ = resp.Body.Close() }()
	page, err := io.ReadAll(resp.Body)
	if err == nil && resp.StatusCode != http.StatusOK {
		err = fmt.Errorf("%s: %s", resp.Status, page)
	}
	return string(page), err
}

// leader returns the index of the node that leads the keyspace.
func (c *cluster) leader() (node int) {
	c.t.Helper()
	wait.For(c.t, "a leader of the keyspace", func() bool {
		for node = range c.urls {
			if page, _ := c.scrape(node); strings.Contains(page, "\netcd_server_is_leader 1\n") {
				return true
			}
		}
		return false
	})
	return node
}
