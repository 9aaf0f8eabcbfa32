package nodecmd

import (
	"context"
	"fmt"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/spf13/pflag"
	"go.yaml.in/yaml/v3"

	"github.com/flotilla-kv/flotilla/internal/certs"
	"github.com/flotilla-kv/flotilla/server"
	"github.com/flotilla-kv/flotilla/test/wait"
)

// statefulSet holds the fields of the manifest that must agree with the node.
type statefulSet struct {
	Spec struct {
		Replicas    int
		ServiceName string `yaml:"serviceName"`
		Policy      string `yaml:"podManagementPolicy"`
		Template    struct {
			Spec struct {
				Grace      int `yaml:"terminationGracePeriodSeconds"`
				Containers []podContainer
				Volumes    []podVolume
			}
		}
	}
}

type podVolume struct {
	Name   string
	Secret struct {
		Name     string `yaml:"secretName"`
		Optional bool
	}
}

type podContainer struct {
	Args  []string
	Env   []struct{ Name, Value string }
	Ports []struct {
		Name, Protocol string
		Port           int `yaml:"containerPort"`
	}
	Mounts []struct {
		Name string
		Path string `yaml:"mountPath"`
	} `yaml:"volumeMounts"`
	Startup   podProbe `yaml:"startupProbe"`
	Liveness  podProbe `yaml:"livenessProbe"`
	Readiness podProbe `yaml:"readinessProbe"`
}

type podProbe struct {
	Get struct{ Path, Port string } `yaml:"httpGet"`
}

func readStatefulSet(t *testing.T) (statefulSet, podContainer) {
	t.Helper()
	var s statefulSet
	text, err := os.ReadFile("../../../deploy/kubernetes/statefulset.yaml")
	if err == nil {
		err = yaml.Unmarshal(text, &s)
	}
	if err != nil {
		t.Fatal(err)
	}
	return s, s.Spec.Template.Spec.Containers[0]
}

// commandLine expands variables as the kubelet does, for a pod in the namespace "db". It adds the
// one variable that the node reads as a flag.
func (c podContainer) commandLine(ordinal int) []string {
	pairs := []string{"$(POD_NAME)", fmt.Sprint("flotilla-", ordinal), "$(POD_NAMESPACE)", "db"}
	for _, e := range c.Env {
		if e.Value != "" {
			pairs = append(pairs, "$("+e.Name+")", strings.NewReplacer(pairs...).Replace(e.Value))
		}
	}
	args := append(slices.Clone(c.Args), "--certs=$("+envName("certs")+")")
	for i := range args {
		args[i] = strings.NewReplacer(pairs...).Replace(args[i])
	}
	return args
}

func parseStart(args ...string) (server.Config, error) {
	f, fs := &flags{}, pflag.NewFlagSet("start", pflag.ContinueOnError)
	f.register(fs)
	if err := fs.Parse(args); err != nil {
		return server.Config{}, err
	}
	return f.config(fs, io.Discard)
}

func TestStatefulSetMatchesTheNodesFlags(t *testing.T) {
	t.Parallel()
	s, c := readStatefulSet(t)
	if s.Spec.Policy != "Parallel" {
		t.Error("pods that start one by one never reach a quorum")
	}
	ports := map[string]string{}
	for _, p := range c.Ports {
		ports[p.Name] = fmt.Sprintf(":%d/%s", p.Port, p.Protocol)
	}
	for i := range s.Spec.Replicas {
		cfg, err := parseStart(c.commandLine(i)[1:]...)
		if err != nil {
			t.Fatal(err)
		}
		own := fmt.Sprintf("flotilla-%d.%s.db.svc%s", i, s.Spec.ServiceName, cfg.Listen)
		if cfg.Advertise != own || len(cfg.Join) != s.Spec.Replicas || cfg.Join[i] != own {
			t.Errorf("%s advertises %s and joins %q", own, cfg.Advertise, cfg.Join)
		}
		if cfg.Init != (i == 0) || cfg.AutoInit != cfg.Init {
			t.Errorf("pod %d: bootstraps: %v, automatically: %v", i, cfg.Init, cfg.AutoInit)
		}
		if grace := time.Duration(s.Spec.Template.Spec.Grace) * time.Second; grace <= cfg.DrainTimeout {
			t.Errorf("the pod is killed after %v, but may drain for %v", grace, cfg.DrainTimeout)
		}
		if ports["grpc"] != cfg.Listen+"/TCP" || ports["support"] != cfg.Listen+"/UDP" {
			t.Errorf("the node listens on %s, but the ports are %v", cfg.Listen, ports)
		}
		if ports["etcd"] != cfg.Etcd+"/TCP" {
			t.Errorf("the etcd API is at %q, but the ports are %v", cfg.Etcd, ports)
		}
		for _, p := range []podProbe{c.Startup, c.Liveness, c.Readiness} {
			if ports[p.Get.Port] != cfg.HTTP+"/TCP" {
				t.Errorf("probe %v does not use the HTTP port %s", p, cfg.HTTP)
			}
		}
	}
}

func TestStatefulSetTakesAnOptionalStoreKey(t *testing.T) {
	t.Parallel()
	s, plain := readStatefulSet(t)
	if line := strings.Join(plain.commandLine(0), " "); strings.Contains(line, "--store-key") {
		t.Errorf("a plain cluster does not start with %s", line)
	}
	text := strings.Replace(string(deployFile(t, "kubernetes/statefulset.yaml")),
		"# - --store-key", "- --store-key", 1)
	if err := yaml.Unmarshal([]byte(text), &s); err != nil {
		t.Fatal(err)
	}
	pod := s.Spec.Template.Spec
	c, keyFile := pod.Containers[0], ""
	for _, v := range pod.Volumes {
		for _, m := range c.Mounts {
			if m.Name == v.Name && v.Secret.Name == "flotilla-store-key" && v.Secret.Optional {
				keyFile = m.Path + "/store.key"
			}
		}
	}
	if !slices.Contains(c.Args, "--store-key="+keyFile) {
		t.Errorf("the optional Secret's key is at %q, but the arguments are %q", keyFile, c.Args)
	}
	if _, err := parseStart(c.commandLine(0)[1:]...); err != nil {
		t.Error(err)
	}
}

func TestAutoInitRejectsContradictoryFlags(t *testing.T) {
	t.Parallel()
	for args, want := range map[string]string{
		"":                  "needs --join",
		"--join a:1 --init": "replaces --init",
		"--join 127.0.0.1:1,127.0.0.1:2 --listen 127.0.0.1:3":        "does not list 127.0.0.1:3",
		"--join 127.0.0.1:1 --listen 127.0.0.1:1 --advertise a:7001": "does not list a:7001",
	} {
		if _, err := parseStart(strings.Fields("--data d --auto-init " + args)...); !mentions(err, want) {
			t.Errorf("%q: got %v, want %q", args, err, want)
		}
	}
}

// The error about a second cluster recommends --force-init, and all nodes share their flags.
func TestForceInitWithAutoInitAppliesOnlyToTheFirstNode(t *testing.T) {
	t.Parallel()
	const shared = "--data d --auto-init --force-init --join 127.0.0.1:1,127.0.0.1:2 --listen "
	for own, first := range map[string]bool{"127.0.0.1:1": true, "127.0.0.1:2": false} {
		c, err := parseStart(strings.Fields(shared + own)...)
		if err != nil || c.Init != first || !c.ForceInit {
			t.Errorf("%s: Init %v, ForceInit %v: %v", own, c.Init, c.ForceInit, err)
		}
	}
}

// startablePods returns processes with the manifest's command line, moved to loopback.
func startablePods(t *testing.T) (*cluster, podContainer) {
	t.Helper()
	s, pod := readStatefulSet(t)
	c := newCluster(t, s.Spec.Replicas)
	secret := filepath.Join(c.dir, "secret")
	ca, err := certs.CreateCA(filepath.Join(c.dir, "ca"), 100)
	if err == nil {
		err = ca.IssueNode(secret, []string{"127.0.0.1"}, 100)
	}
	if err != nil {
		t.Fatal(err)
	}
	for i, p := range c.nodes {
		pairs := []string{"=:7001", "=" + p.grpc, "=:7081", "=" + p.http, "=/certs", "=" + secret,
			"=:2379", "=127.0.0.1:0", "=:7241", "=127.0.0.1:0",
			"=/data", "=" + filepath.Join(c.dir, fmt.Sprint(i+1))}
		for j, peer := range c.nodes {
			pairs = append(pairs, fmt.Sprintf("flotilla-%d.%s.db.svc:7001", j, s.Spec.ServiceName), peer.grpc)
		}
		p.args = nil
		for _, arg := range append(pod.commandLine(i), "--cache-size=8MiB") {
			p.args = append(p.args, strings.NewReplacer(pairs...).Replace(arg))
		}
	}
	return c, pod
}

// fetch returns the status code, or 0 without a response, and the body of a node's HTTP path.
func (c *cluster) fetch(i int, path string) (int, string) {
	ctx, cancel := context.WithTimeout(c.t.Context(), testTimeout)
	defer cancel()
	r, err := http.NewRequestWithContext(ctx, "GET", "http://"+c.nodes[i-1].http+path, nil)
	if err != nil {
		c.t.Fatal(err)
	}
	resp, err := http.DefaultClient.Do(r)
	if err != nil {
		return 0, ""
	}
	defer resp.Body.Close()
	body, _ := io.ReadAll(resp.Body)
	return resp.StatusCode, string(body)
}

func TestStatefulSetBootstrapsOnceAndSurvivesALostVolume(t *testing.T) {
	t.Parallel()
	c, pod := startablePods(t)
	probe := func(i int, p podProbe, want int) {
		t.Helper()
		wait.For(t, fmt.Sprintf("pod %d answers %s with %d", i-1, p.Get.Path, want), func() bool {
			code, _ := c.fetch(i, p.Get.Path)
			return code == want
		})
	}
	// The first pod starts alone with an empty volume, and then the others start.
	startAll := func(origin string) {
		t.Helper()
		c.nodes[0].log = &lockedBuffer{}
		c.start(1)
		c.awaitOutput(1, "waiting: --auto-init creates a cluster only after")
		probe(1, pod.Startup, http.StatusOK)
		probe(1, pod.Liveness, http.StatusOK)
		probe(1, pod.Readiness, http.StatusServiceUnavailable)
		c.start(2)
		c.start(3)
		for i := range c.nodes {
			probe(i+1, pod.Readiness, http.StatusOK)
		}
		c.awaitOutput(1, origin)
	}
	startAll("initialised a new cluster")
	// All pods are ready, so any one volume can be spared.
	for i := range c.nodes {
		c.kill(i + 1)
	}
	if err := os.RemoveAll(filepath.Join(c.dir, "1")); err != nil {
		t.Fatal(err)
	}
	startAll("joined the cluster")
	if log := c.nodes[0].log.String(); strings.Contains(log, "initialised a new cluster") {
		t.Error("the first pod created a second cluster")
	}
	// The lost replicas have been rebuilt, so the other pods have a quorum without the next one.
	c.kill(2)
	c.kill(3)
	probe(1, pod.Readiness, http.StatusServiceUnavailable)
	probe(1, pod.Liveness, http.StatusOK)
	c.start(3)
	probe(1, pod.Readiness, http.StatusOK)
	wait.For(t, "pod 2 is ready, although no node can be spared", func() bool {
		serves, _ := c.fetch(3, pod.Readiness.Get.Path)
		_, why := c.fetch(3, "/readyz?rollout")
		return serves == http.StatusOK && strings.Contains(why, "cannot spare a node")
	})
}
