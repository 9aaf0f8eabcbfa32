//go:build clients

package etcdclients

import (
	"bytes"
	"crypto/rand"
	"crypto/rsa"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"encoding/pem"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"reflect"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"
)

const (
	apiToken   = "test"
	configMaps = "/api/v1/namespaces/default/configmaps"
)

// apiServer is a Kubernetes API server and a client for it.
type apiServer struct {
	t      *testing.T
	cmd    *exec.Cmd
	client *http.Client
	port   int // offset from the base port
}

// object holds the fields that the test needs from a Kubernetes object or list.
type object struct {
	Metadata struct {
		Name            string `json:"name,omitempty"`
		UID             string `json:"uid,omitempty"`
		ResourceVersion string `json:"resourceVersion,omitempty"`
		Continue        string `json:"continue,omitempty"`
		ManagedFields   []any  `json:"managedFields,omitempty"`
	} `json:"metadata"`
	Data  map[string]string `json:"data,omitempty"`
	Items []object          `json:"items,omitempty"`
}

func startAPIServer(t *testing.T, s *store, flags ...string) *apiServer {
	t.Helper()
	return startAPIServerAt(t, apiServerPort, "http://"+strings.Join(s.endpoints, ",http://"), flags...)
}

func startAPIServerAt(t *testing.T, port int, etcdServers string, flags ...string) *apiServer {
	t.Helper()
	dir := t.TempDir()
	key, err := rsa.GenerateKey(rand.Reader, 2048)
	if err != nil {
		t.Fatal(err)
	}
	keyFile, tokens := filepath.Join(dir, "key"), filepath.Join(dir, "tokens")
	block := &pem.Block{Type: "RSA PRIVATE KEY", Bytes: x509.MarshalPKCS1PrivateKey(key)}
	if err := errors.Join(os.WriteFile(keyFile, pem.EncodeToMemory(block), 0o600),
		os.WriteFile(tokens, []byte(apiToken+",admin,1,system:masters\n"), 0o600)); err != nil {
		t.Fatal(err)
	}
	a := &apiServer{t: t, port: port, client: &http.Client{Transport: &http.Transport{
		TLSClientConfig:   &tls.Config{InsecureSkipVerify: true}, // its certificate is self-signed
		ForceAttemptHTTP2: true,                                  // like Kubernetes clients
	}}}
	a.cmd = start(t, exec.Command("kube-apiserver", append([]string{
		"--etcd-servers=" + etcdServers, "--etcd-compaction-interval=5s",
		"--bind-address=127.0.0.1", "--advertise-address=127.0.0.1", "--endpoint-reconciler-type=none",
		fmt.Sprint("--secure-port=", *basePort+port), "--cert-dir=" + dir,
		"--token-auth-file=" + tokens, "--authorization-mode=RBAC", "--service-cluster-ip-range=10.0.0.0/24",
		"--service-account-issuer=test", "--service-account-key-file=" + keyFile,
		"--service-account-signing-key-file=" + keyFile,
	}, flags...)...), syscall.SIGKILL)
	await(t, "the API server is ready", func() bool {
		return a.call("GET", "/readyz", nil, nil) == nil &&
			a.call("GET", "/api/v1/namespaces/default", nil, nil) == nil
	})
	return a
}

func (a *apiServer) open(method, path string, in *object) (io.ReadCloser, error) {
	var body bytes.Buffer
	if in != nil {
		_ = json.NewEncoder(&body).Encode(in)
	}
	r, err := http.NewRequestWithContext(a.t.Context(), method, "https://"+address(a.port)+path, &body)
	if err != nil {
		return nil, err
	}
	r.Header.Set("Authorization", "Bearer "+apiToken)
	r.Header.Set("Content-Type", "application/json")
	resp, err := a.client.Do(r)
	if err != nil {
		return nil, err
	}
	if resp.StatusCode >= http.StatusMultipleChoices {
		defer func() { _ = resp.Body.Close() }()
		text, _ := io.ReadAll(resp.Body)
		return nil, fmt.Errorf("%s %s: %s: %s", method, path, resp.Status, text)
	}
	return resp.Body, nil
}

func (a *apiServer) call(method, path string, in, out *object) error {
	body, err := a.open(method, path, in)
	if err != nil {
		return err
	}
	defer func() { _ = body.Close() }()
	if out == nil {
		return nil
	}
	return json.NewDecoder(body).Decode(out)
}

// list reads all config maps in pages, and returns the list's resource version.
func (a *apiServer) list() (all []object, version string) {
	a.t.Helper()
	for next := ""; ; {
		var page object
		if err := a.call("GET", configMaps+"?limit=30&continue="+next, nil, &page); err != nil {
			a.t.Fatal(err)
		}
		all = append(all, page.Items...)
		if next = page.Metadata.Continue; next == "" {
			return all, page.Metadata.ResourceVersion
		}
	}
}

// count increments the counter in a config map. It returns an error if the update conflicts.
func (a *apiServer) count(name string) error {
	var o object
	if err := a.call("GET", configMaps+"/"+name, nil, &o); err != nil {
		return err
	}
	n, _ := strconv.Atoi(o.Data["n"])
	o.Data["n"] = strconv.Itoa(n + 1)
	return a.call("PUT", configMaps+"/"+name, &o, nil)
}

// A real API server migrates from etcd as described in docs/guide/etcd.md, and finds its objects
// unchanged. A watcher must then see each update of a counter once and in order while each node in
// turn is killed.
func TestKubernetesMigratesAndSurvivesEachNodeFailure(t *testing.T) {
	need(t, "a release of Kubernetes, with kube-apiserver in PATH", "kube-apiserver", "--version")
	old := startEtcd(t, 0)
	a := startAPIServer(t, old)
	for i := range 100 {
		o := object{Data: map[string]string{"n": "0"}}
		o.Metadata.Name = fmt.Sprint("map-", i)
		if err := a.call("POST", configMaps, &o, nil); err != nil {
			t.Fatal(err)
		}
	}
	before, _ := a.list()
	_ = a.cmd.Process.Kill()
	_ = a.cmd.Wait()

	s, file := startFlotilla(t), filepath.Join(t.TempDir(), "snapshot")
	save := exec.Command(built(t, "etcdctl-3.7"), "--endpoints", old.endpoint(), "snapshot", "save", file)
	if out, err := save.CombinedOutput(); err != nil {
		t.Fatalf("%s: %v\n%s", save, err, out)
	}
	old.kill(0)
	runFlotilla(t, "etcd", "import", "default", file, "--source-stopped")
	a = startAPIServer(t, s)
	after, version := a.list()
	if len(before) != 100 || !reflect.DeepEqual(before, after) {
		t.Fatalf("before the migration:\n%v\nafter it:\n%v", before, after)
	}

	events, err := a.open("GET", configMaps+"?watch=1&timeoutSeconds=600&resourceVersion="+version, nil)
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = events.Close() }()
	watch, seen, failed := json.NewDecoder(events), 0, 0
	goOn := func() {
		t.Helper()
		for end := time.Now().Add(3 * time.Second); time.Now().Before(end); {
			if a.count("map-0") != nil { // the call went to the killed node
				failed++
			}
		}
		var now object
		await(t, "the counter advances", func() bool {
			return a.count("map-0") == nil && a.call("GET", configMaps+"/map-0", nil, &now) == nil
		})
		for strconv.Itoa(seen) != now.Data["n"] {
			var e struct{ Object object }
			seen++
			if err := watch.Decode(&e); err != nil || e.Object.Data["n"] != strconv.Itoa(seen) {
				t.Fatalf("event %d is %v, %v", seen, e, err)
			}
		}
	}
	for i, p := range s.processes {
		runFlotilla(t, "health", "--wait", "2m")
		time.AfterFunc(time.Second, func() { _ = p.Process.Kill() })
		goOn()
		s.kill(i)
		s.restart(t, i)
	}
	goOn()
	await(t, "the API server is ready", func() bool { return a.call("GET", "/readyz", nil, nil) == nil })
	t.Logf("%d updates, each seen once; %d calls failed", seen, failed)
}
