package process

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"
)

// balancerAddress is where the manual's load balancers listen.
const balancerAddress = "127.0.0.1:7240"

// startBalancer runs haproxy or nginx in the hub, with the settings from the manual.
func startBalancer(t *testing.T, n *network, name string) {
	t.Helper()
	page, err := os.ReadFile("../../docs/operate/load-balancers.md")
	if err != nil {
		t.Fatal(err)
	}
	_, config, _ := strings.Cut(string(page), "```"+name+"\n")
	config, _, _ = strings.Cut(config, "```")
	config = strings.ReplaceAll(config, "10.0.0.", n.prefix+".")
	dir := t.TempDir()
	file := filepath.Join(dir, "config")
	p := &process{
		T: t, Wrapper: within(n.hub()), Executable: name, LogPath: filepath.Join(dir, "log"),
		Flags: []string{"-db", "-n", "200", "-f", file},
	}
	if name == "nginx" {
		p.Flags = []string{"-p", dir, "-e", "stderr", "-c", file}
		for _, kind := range []string{"client_body", "proxy", "fastcgi", "uwsgi", "scgi"} {
			config += kind + "_temp_path .;\n" // the defaults exist only if nginx is installed
		}
		config = "daemon off; master_process off; pid pid; error_log stderr warn; events {}\n" +
			"http { access_log off;\n" + config + "}"
	}
	if err := os.WriteFile(file, []byte(config), 0o600); err != nil {
		t.Fatal(err)
	}
	p.Start()
	t.Cleanup(func() {
		p.Kill()
		if t.Failed() {
			p.ShowLog()
		}
	})
}

// hubRequest sends a request from the hub, and returns an error unless it succeeds.
func hubRequest(n *network, method, url string, timeout time.Duration) error {
	req, err := http.NewRequest(method, "http://"+url, nil)
	if err != nil {
		return err
	}
	resp, err := (&http.Client{Timeout: timeout, Transport: &http.Transport{
		DisableKeepAlives: true,
		DialContext: func(ctx context.Context, _, address string) (net.Conn, error) {
			return dial(n.hub())(ctx, address)
		},
	}}).Do(req)
	if err != nil {
		return err
	}
	defer resp.Body.Close()
	body, err := io.ReadAll(resp.Body)
	if resp.StatusCode >= http.StatusMultipleChoices {
		return fmt.Errorf("%s %s: %s: %s", method, url, resp.Status, body)
	}
	return err
}

func TestLoadBalancersAvoidCutOffAndStoppingNodes(t *testing.T) {
	long(t)
	for _, name := range []string{"haproxy", "nginx"} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			if _, err := exec.LookPath(name); err != nil {
				if os.Getenv("FLOTILLA_REQUIRE_PROXIES") == "1" {
					t.Fatal(err)
				}
				t.Skipf("SKIPPED: %s is not installed", name)
			}
			testBalancer(t, name)
		})
	}
}

func testBalancer(t *testing.T, name string) {
	const key = balancerAddress + "/v1/keys/k"
	c, n := startApart(t, 3, "--api", ":7241", "--insecure")
	await := func(method, url string) {
		c.poll(url, func() error { return hubRequest(n, method, url, time.Minute) })
	}
	for _, p := range c.Nodes {
		await("GET", p.HTTP+"/readyz?rollout")
	}
	startBalancer(t, n, name)
	await("PUT", key)

	var requests sync.WaitGroup
	defer requests.Wait()
	blackhole := func(verb string) {
		for peer := 2; peer <= 3; peer++ {
			n.ip("-n", n.of(1), "route", verb, "blackhole", n.address(peer, "32", "/"))
		}
	}
	blackhole("add")
	began := time.Now()
	c.poll("n1's lease ends", func() error {
		if hubRequest(n, "GET", n.address(1, "7241", ":")+"/v1/keys/k", time.Second) == nil {
			return errors.New("n1 still serves")
		}
		return nil
	})
	awaitRemoval := func(node string) {
		c.poll(node+" is out of rotation", func() (err error) {
			for i := 0; i < 4*len(c.Nodes) && err == nil; i++ {
				err = hubRequest(n, "GET", key, time.Second)
			}
			return err
		})
		t.Logf("%s was out of rotation after %v", node, time.Since(began))
	}
	awaitRemoval("the cut-off n1")
	blackhole("del")
	await("OPTIONS", c.Nodes[0].HTTP+"/")
	await("GET", n.address(1, "7241", ":")+"/v1/keys/k")

	c.Nodes[1].Signal(syscall.SIGSTOP)
	began = time.Now()
	awaitRemoval("the hung n2")
	c.Nodes[1].Signal(syscall.SIGCONT)
	await("GET", c.Nodes[1].HTTP+"/readyz?rollout")

	ctx, stop := context.WithCancel(t.Context())
	defer stop()
	for _, method := range []string{"GET", "PUT"} {
		requests.Go(func() {
			for pace := time.Tick(10 * time.Millisecond); ctx.Err() == nil; <-pace {
				if err := hubRequest(n, method, key, time.Minute); err != nil {
					t.Errorf("during the rolling restart: %v", err)
					return
				}
			}
		})
	}
	for _, p := range c.Nodes {
		if err := p.Stop(); err != nil {
			t.Fatal(err)
		}
		p.Start()
		await("GET", p.HTTP+"/readyz?rollout")
	}
}
