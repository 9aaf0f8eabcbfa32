package process

import (
	"bufio"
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
	runBalancer(t, name, within(n.hub()), "10.0.0.", n.prefix+".")
}

// runBalancer is startBalancer with pairs of old and new text for the settings.
func runBalancer(t *testing.T, name string, wrapper []string, replacements ...string) {
	t.Helper()
	page, err := os.ReadFile("../../docs/operate/load-balancers.md")
	if err != nil {
		t.Fatal(err)
	}
	_, config, _ := strings.Cut(string(page), "```"+name+"\n")
	config, _, _ = strings.Cut(config, "```")
	config = strings.NewReplacer(replacements...).Replace(config)
	dir := t.TempDir()
	file := filepath.Join(dir, "config")
	p := &process{
		T: t, Wrapper: wrapper, Executable: name, LogPath: filepath.Join(dir, "log"),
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

func hubClient(n *network, timeout time.Duration) *http.Client {
	return &http.Client{Timeout: timeout, Transport: &http.Transport{
		DisableKeepAlives: true,
		DialContext: func(ctx context.Context, _, address string) (net.Conn, error) {
			return dial(n.hub())(ctx, address)
		},
	}}
}

// hubRequest sends a request from the hub, and returns an error unless it succeeds.
func hubRequest(n *network, method, url string, timeout time.Duration) error {
	req, err := http.NewRequest(method, "http://"+url, nil)
	if err != nil {
		return err
	}
	resp, err := hubClient(n, timeout).Do(req)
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

func TestLoadBalancersAvoidCutOffAndStoppingNodes(t *testing.T) { forEachBalancer(t, testBalancer) }

func TestLoadBalancersDoNotDelayWatches(t *testing.T) {
	forEachBalancer(t, func(t *testing.T, name string) {
		c, n := startApart(t, 1, "--api", ":7241")
		direct := n.address(1, "7241", ":")
		put := func(at string) error { return hubRequest(n, "PUT", at+"/v1/keys/k", time.Minute) }
		c.poll("a direct write", func() error { return put(direct) })
		startBalancer(t, n, name)
		c.poll("a balanced write", func() error { return put(balancerAddress) })
		var watches [2]*bufio.Scanner
		for i, at := range []string{direct, balancerAddress} {
			resp, err := hubClient(n, time.Minute).Post("http://"+at+"/v1/watch", "application/json",
				strings.NewReader(`{"span":{"prefix":"aw=="}}`))
			if err != nil {
				t.Fatal(err)
			}
			defer resp.Body.Close()
			watches[i] = bufio.NewScanner(resp.Body)
		}
		// A corked socket holds back every event for 200 ms, so one prompt event is enough.
		c.poll("an event arrives as soon through the balancer", func() error {
			began := time.Now()
			if err := put(direct); err != nil {
				t.Fatal(err)
			}
			var took [2]time.Duration
			for i, lines := range watches {
				for lines.Scan() && !strings.Contains(lines.Text(), `"events"`) {
				}
				if took[i] = time.Since(began); lines.Text() == "" {
					t.Fatalf("watch %d ended: %v", i, lines.Err())
				}
			}
			if took[1] > 2*took[0] {
				return fmt.Errorf("it took %v, and %v directly", took[1], took[0])
			}
			return nil
		})
	})
}

func forEachBalancer(t *testing.T, test func(t *testing.T, name string)) {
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
			test(t, name)
		})
	}
}

func testBalancer(t *testing.T, name string) {
	const key = balancerAddress + "/v1/keys/k"
	c, n := startApart(t, 3, "--api", ":7241")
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
