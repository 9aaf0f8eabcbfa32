//go:build clients

package etcdclients

import (
	"context"
	"encoding/json"
	"fmt"
	"maps"
	"os/exec"
	"path/filepath"
	"reflect"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"
)

const (
	namespaces    = "/api/v1/namespaces"
	shop          = namespaces + "/shop"
	allConfigMaps = "/api/v1/configmaps"
)

// informer caches all config maps as a Kubernetes informer does: it lists them once, applies watch
// events, and lists again only if the API server says that its version has expired.
type informer struct {
	a *apiServer

	mu      sync.Mutex
	objects map[string]object // by UID
	lists   int
}

func startInformer(t *testing.T, a *apiServer) *informer {
	i := &informer{a: a}
	var running sync.WaitGroup
	running.Go(func() { i.run(t.Context()) })
	t.Cleanup(running.Wait)
	return i
}

func (i *informer) run(ctx context.Context) {
	for version := ""; ctx.Err() == nil; <-time.After(100 * time.Millisecond) {
		if version != "" {
			version = i.watch(version)
		} else if all, at, err := i.a.listAll(); err == nil {
			i.mu.Lock()
			i.objects, version = all, at
			i.lists++
			i.mu.Unlock()
		}
	}
}

// watch applies events until the stream ends, and returns the version to resume from, or "" if it
// has expired.
func (i *informer) watch(version string) string {
	events, err := i.a.open("GET", allConfigMaps+"?watch=1&resourceVersion="+version, nil)
	if err != nil {
		return version
	}
	defer func() { _ = events.Close() }()
	for d := json.NewDecoder(events); ; {
		var e struct {
			Type   string
			Object struct {
				object
				Code int
			}
		}
		switch err := d.Decode(&e); {
		case e.Object.Code == 410:
			return ""
		case err != nil || e.Type == "ERROR":
			return version
		}
		o := e.Object.object
		i.mu.Lock()
		if i.objects[o.Metadata.UID] = o; e.Type == "DELETED" {
			delete(i.objects, o.Metadata.UID)
		}
		i.mu.Unlock()
		version = o.Metadata.ResourceVersion
	}
}

func (i *informer) state() (objects map[string]object, lists int) {
	i.mu.Lock()
	defer i.mu.Unlock()
	return maps.Clone(i.objects), i.lists
}

// listAll returns the config maps of all namespaces by their UIDs, and the list's version.
func (a *apiServer) listAll() (all map[string]object, version string, err error) {
	var list object
	err = a.call("GET", allConfigMaps, nil, &list)
	all = map[string]object{}
	for _, o := range list.Items {
		all[o.Metadata.UID] = o
	}
	return all, list.Metadata.ResourceVersion, err
}

// create creates an object, and returns its resource version.
func (a *apiServer) create(path, name string) int64 {
	a.t.Helper()
	var o object
	o.Metadata.Name = name
	if err := a.call("POST", path, &o, &o); err != nil {
		a.t.Fatal(err)
	}
	version, _ := strconv.ParseInt(o.Metadata.ResourceVersion, 10, 64)
	return version
}

// deleteShop deletes the namespace, and waits until the namespace controller has removed it.
func (a *apiServer) deleteShop() {
	a.t.Helper()
	if err := a.call("DELETE", shop, nil, nil); err != nil {
		a.t.Fatal(err)
	}
	await(a.t, "the namespace is gone", func() bool {
		err := a.call("GET", shop, nil, nil)
		return err != nil && strings.Contains(err.Error(), "404")
	})
}

// nextSecond waits for the start of the next second, and returns it.
func nextSecond() string {
	at := time.Now().Truncate(time.Second).Add(time.Second)
	<-time.After(time.Until(at) + 10*time.Millisecond)
	return at.UTC().Format(time.RFC3339)
}

// A namespace is deleted, and the keyspace is restored in place to the second before. The API
// server and the controller manager keep running. The second round restores the same moment again.
// The third restores a moment after the second restore, so the backup must have captured that
// restore. Each deletion shows that the namespace controller's informers have recovered.
func TestKubernetesCarriesOnAfterARestore(t *testing.T) {
	need(t, "a release of Kubernetes, with its servers in PATH", "kube-controller-manager", "--version")
	s := startFlotilla(t)
	t.Setenv("FLOTILLA_BACKUP", filepath.Join(t.TempDir(), "backup"))
	runFlotilla(t, "backup", "init", "--no-encryption")
	runFlotilla(t, "backup", "run", "--once")
	start(t, flotillaCommand(t, "backup", "run"), syscall.SIGKILL)
	a := startAPIServer(t, s)
	leads := startControllerManager(t, a, "--controllers=namespace")
	cache, conn := startInformer(t, a), dial(t, s.endpoint())
	// The API server's compactor panics if its key disappears; see docs/operate/restore.md.
	await(t, "the API server has compacted", func() bool {
		return strings.Contains(call(t, conn, "KV.Range", `key:"compact_rev_key"`), "count:1")
	})
	a.create(namespaces, "shop")
	for i := range 20 {
		a.create(shop+"/configmaps", fmt.Sprint("map-", i))
	}

	var want map[string]object
	var at string
	for round := range 3 {
		if round != 1 {
			var err error
			if want, _, err = a.listAll(); err != nil {
				t.Fatal(err)
			}
			at = nextSecond()
		}
		a.deleteShop()
		last := a.create(configMaps, fmt.Sprint("lost-", round))
		restore := []string{"restore", "--keyspace", "default", "--at", at, "--replace"}
		await(t, "the backup covers "+at, func() bool {
			return flotillaCommand(t, append(restore, "--dry-run")...).Run() == nil
		})
		_, listed := cache.state()
		t.Log(runFlotilla(t, restore...))

		await(t, "the API server and the informer have the restored objects", func() bool {
			served, _, err := a.listAll()
			cached, lists := cache.state()
			return err == nil && lists > listed && reflect.DeepEqual(served, want) &&
				reflect.DeepEqual(cached, want)
		})
		next := a.create(shop+"/configmaps", fmt.Sprint("after-", round))
		if next <= last+1 || len(fmt.Sprint(next)) != 14 { // Lua clients would round more digits
			t.Errorf("round %d: version %d follows version %d", round, next, last)
		}
		await(t, "the informer has the new object", func() bool {
			cached, _ := cache.state()
			return len(cached) == len(want)+1
		})
	}
	a.deleteShop()
	await(t, "the API server is ready", func() bool { return a.call("GET", "/readyz", nil, nil) == nil })
	if !leads() {
		t.Error("the controller manager lost its leader election")
	}
}

func flotillaCommand(t *testing.T, args ...string) *exec.Cmd {
	endpoints := address(peerPort(0)) + "," + address(peerPort(1))
	return exec.Command(built(t, "flotilla"), append([]string{"--endpoints", endpoints}, args...)...)
}

func runFlotilla(t *testing.T, args ...string) string {
	t.Helper()
	out, err := flotillaCommand(t, args...).CombinedOutput()
	if err != nil {
		t.Fatalf("flotilla %q: %v\n%s", args, err, out)
	}
	return string(out)
}
