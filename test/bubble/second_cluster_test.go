package bubble

import (
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/server"
)

// leftoverInit returns an edit that gives a node --init and no --join while *on is set.
func leftoverInit(on *bool) func(*server.Config) {
	return func(c *server.Config) {
		if c.DeadAfter = 6 * time.Second; *on {
			c.Init, c.ForceInit, c.Join = true, false, nil
		}
	}
}

func wantNoSecondCluster(t *testing.T, n *Node, cause string) {
	t.Helper()
	n.Launch()
	select {
	case <-n.ready:
		t.Fatal("the node has created a second cluster")
	case <-n.Done():
	}
	if err := n.Wait(); err == nil || !strings.Contains(err.Error(), cause) ||
		!strings.Contains(err.Error(), "--force-init") {
		t.Fatalf("got %v, want the cause %q", err, cause)
	}
}

func TestALeftoverInitCreatesNoSecondCluster(t *testing.T) {
	Run(t, func(t *testing.T, w *World) {
		leftover := false
		s := w.Site("a", 4, leftoverInit(&leftover))
		leftover = true
		n := s.Nodes[0]
		// In the end its replicas have been replaced, and its peers have closed their streams.
		for _, away := range []time.Duration{0, 10 * time.Second, 100 * time.Second, 300 * time.Millisecond} {
			n.Wipe()
			time.Sleep(away)
			wantNoSecondCluster(t, n, "cluster "+hexID(s))
		}
		s.Kill()
		wantNoSecondCluster(t, n, "cluster "+hexID(s)) // it remembers the call
	})
}

func TestInitIgnoresClientsAndNewNodesButWorksOnlyOnce(t *testing.T) {
	record := filepath.Join(t.TempDir(), "new", "record")
	Run(t, func(t *testing.T, w *World) {
		leftover := false
		s := w.Site("a", 1, leftoverInit(&leftover), func(c *server.Config) {
			if c.Init {
				c.InitRecord = record
			}
		})
		old, first, second := s.Client(), s.Nodes[0], s.AddNode()
		first.Wipe()
		second.Launch()
		time.Sleep(time.Second)
		leftover = true
		wantNoSecondCluster(t, first, "n1 of cluster "+hexID(s))

		w.check(os.Remove(record))
		called := make(chan error, 1)
		go func() {
			_, err := old.Get(t.Context(), []byte("k"))
			called <- err
		}()
		first.Start()
		second.awaitReady()
		if err := <-called; !errors.Is(err, client.ErrClusterReplaced) {
			t.Errorf("the old cluster's client got %v", err)
		}
	})
}

func TestAClientRefusesTheEndpointsOfTwoClusters(t *testing.T) {
	Run(t, func(t *testing.T, w *World) {
		a, b, far, dead := w.Site("a", 1), w.Site("b", 1), w.Site("far", 1), w.Site("dead", 1)
		w.Separate(200*time.Millisecond, w.Clients, far)
		w.Cut(w.Clients, dead)
		for _, sites := range [][]*Site{{a, b}, {b, dead, a}, {dead, a, b}} {
			var hosts []string
			for _, s := range sites {
				hosts = append(hosts, s.IPs()...)
			}
			_, err := w.Clients.Connect(t.Context(), hosts...)
			if !errors.Is(err, client.ErrInvalid) || !strings.Contains(err.Error(), "two clusters") {
				t.Errorf("%v: %v", hosts, err)
			}
		}

		began := time.Now()
		c := w.Clients.Open(a.IPs()[0], dead.IPs()[0], far.IPs()[0])
		if took := time.Since(began); took > 50*time.Millisecond { // of the fake clock
			t.Errorf("Open waited for %v", took)
		}
		time.Sleep(time.Second)
		_, err := c.Put(t.Context(), []byte("k"), nil)
		if !errors.Is(err, client.ErrClusterReplaced) || !strings.Contains(err.Error(), "two clusters") {
			t.Errorf("after the distant cluster has answered: %v", err)
		}
	})
}
