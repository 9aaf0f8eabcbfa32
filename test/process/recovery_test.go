package process

import (
	"context"
	"errors"
	"os"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/client"
)

// loseQuorum stops two of three nodes and recovers from n1.
func loseQuorum(t *testing.T) *cluster {
	t.Helper()
	c := startCluster(t, 3)
	c.wantCode(0, "kv", "put", "k", "before")
	c.process(2).Kill()
	c.process(3).Kill()
	c.awaitOutput("status", "flotilla recover --gone n2,n3")
	const command = "ranges recover --all --keep n1 --gone n2,n3"
	wantWords(t, c.wantCode(0, append(strings.Fields(command), "--save", t.TempDir())...),
		"decommissioned n2,n3")
	c.wantCode(0, "kv", "put", "k", "after")
	return c
}

func TestNodesThatAreGoneAreDecommissionedAndDoNotStartAgain(t *testing.T) {
	quick(t)
	c := loseQuorum(t)
	c.awaitOutput("status", "1 of 1 node live")
	wantWords(t, c.wantCode(10, "health"), "a recovery has left 1 node for 3 replicas")
	if out := c.wantCode(0, "status"); strings.Contains(out, "start n") {
		t.Errorf("the status advises starting a node that is gone:\n%s", out)
	}
	for _, p := range c.Nodes[1:] {
		p.Start()
	}
	for _, p := range c.Nodes[1:] {
		wantWords(t, p.AwaitExit(60*time.Second), "decommissioned", "split brain", "keep its data directory")
	}
	c.awaitOutput("kv get k", "after")
}

// The nodes that were declared gone start while n1 is frozen, and form a second cluster.
func TestSplitBrainIsReportedAndTheRemovedSideStops(t *testing.T) {
	quick(t)
	c := loseQuorum(t)
	n1, gone := c.process(1), c.Nodes[1:]
	n1.Signal(syscall.SIGSTOP)
	for _, p := range gone {
		p.Start()
	}
	second := c.Open(gone[0].Listen, gone[1].Listen)
	if _, err := second.Put(t.Context(), []byte("k"), []byte("second cluster")); err != nil {
		t.Fatal(err)
	}
	c.awaitOutput("--endpoints "+gone[0].Listen+" status", "2 of 3 nodes live")
	n1.Signal(syscall.SIGCONT)
	for _, p := range gone {
		wantWords(t, p.AwaitExit(60*time.Second), "split brain", "keep its data directory")
	}
	c.awaitOutput("status", "n1 saw a split brain")
	c.awaitOutput("kv get k", "after")
}

func TestAClientFailsWhenItsClusterWasReplaced(t *testing.T) {
	quick(t)
	c := startCluster(t, 1)
	ctx, cancel := context.WithTimeout(t.Context(), 2*time.Minute)
	defer cancel()
	key, p, old := []byte("k"), c.process(1), c.Open(c.Endpoints()...)
	version, err := old.Put(ctx, key, key)
	if err != nil {
		t.Fatal(err)
	}
	replaced := false
	for _, watchErr := range old.Watch(ctx, nil, nil) {
		if err = watchErr; err == nil && !replaced {
			p.Kill()
			if err := os.RemoveAll(p.Data); err != nil {
				t.Fatal(err)
			}
			p.Start()
			replaced = true
		}
	}
	_, putErr := old.Put(ctx, key, key)
	txnErr := old.Txn(ctx, func(tx *client.Tx) error {
		tx.Put(key, key)
		return nil
	})
	for call, err := range map[string]error{"watch": err, "put": putErr, "transaction": txnErr} {
		if !errors.Is(err, client.ErrClusterReplaced) {
			t.Errorf("%s of the old client: %v", call, err)
		}
	}

	c.AwaitHealthy(60 * time.Second)
	fresh := c.Open(c.Endpoints()...)
	_, getErr := fresh.Get(ctx, key, client.AtVersion(version))
	for _, err = range fresh.Watch(ctx, nil, nil, client.AfterVersion(version)) {
	}
	for call, err := range map[string]error{"watch": err, "get": getErr} {
		if !errors.Is(err, client.ErrTooOld) || !strings.Contains(err.Error(), "before this one was created") {
			t.Errorf("%s at a version of the old cluster: %v", call, err)
		}
	}
}
