package kubernetes

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
)

// Tests of the Lock and Election services together with the etcd client's concurrency package.

// contenders shares one name between clients of the services and of the concurrency package.
type contenders struct {
	t      *testing.T
	ctx    context.Context
	client *clientv3.Client
	name   string
}

func newContenders(t *testing.T, name string) *contenders {
	if len(started) == 0 {
		t.Skip("only for nodes that the test has started")
	}
	ctx, cancel := context.WithTimeout(t.Context(), 3*time.Minute)
	t.Cleanup(cancel)
	return &contenders{t, ctx, newClient(t).Client, name + unique}
}

func (c *contenders) must(err error) {
	c.t.Helper()
	if err != nil {
		c.t.Fatal(err)
	}
}

func (c *contenders) session() *concurrency.Session {
	c.t.Helper()
	s, err := concurrency.NewSession(c.client)
	c.must(err)
	c.t.Cleanup(func() { _ = s.Close() })
	return s
}

// call calls a service at one node, with the lease of a session.
func (c *contenders) call(node int, path string, s *concurrency.Session) error {
	body, _ := json.Marshal(map[string]any{
		"name": []byte(c.name), "lease": s.Lease(), "value": []byte("service"),
	})
	r, _ := http.NewRequestWithContext(c.ctx, http.MethodPost, "http://"+endpoints[node]+"/v3/"+path,
		bytes.NewReader(body))
	resp, err := http.DefaultClient.Do(r)
	if err != nil {
		return err
	}
	defer func() { _ = resp.Body.Close() }()
	if body, err = io.ReadAll(resp.Body); resp.StatusCode != http.StatusOK {
		return errors.Join(fmt.Errorf("%s: %s", resp.Status, body), err)
	}
	return nil
}

// awaitNode waits until a node serves requests.
func (c *contenders) awaitNode(node int) {
	c.t.Helper()
	for ; ; <-time.After(100 * time.Millisecond) {
		c.must(c.ctx.Err())
		if resp, err := http.Get("http://" + endpoints[node] + "/health"); err == nil {
			if _ = resp.Body.Close(); resp.StatusCode == http.StatusOK {
				return
			}
		}
	}
}

// enqueue starts a call, and returns once the call has written its key.
func (c *contenders) enqueue(call func() error) <-chan error {
	c.t.Helper()
	ctx, cancel := context.WithCancel(c.ctx)
	defer cancel()
	now, err := c.client.Get(ctx, c.name)
	c.must(err)
	result := make(chan error, 1)
	go func() { result <- call() }()
	puts := c.client.Watch(ctx, c.name+"/", clientv3.WithPrefix(), clientv3.WithRev(now.Header.Revision+1))
	select {
	case <-puts:
	case err := <-result:
		c.t.Fatalf("the call did not wait: %v", err)
	}
	return result
}

func (c *contenders) stillWait(calls ...<-chan error) {
	c.t.Helper()
	for _, call := range calls {
		if len(call) > 0 {
			c.t.Fatalf("a call returned before its turn: %v", <-call)
		}
	}
}

// Every node in turn, and so the keyspace's leader, is killed while calls wait on it and on
// another node.
func TestLockWaitersKeepTheirOrderWhileNodesFail(t *testing.T) {
	c := newContenders(t, "/shared-lock/")
	healthy(t)
	for victim, n := range started {
		survivor := (victim + 1) % len(started)
		first, second := c.session(), c.session()
		holder, last := concurrency.NewMutex(c.session(), c.name), concurrency.NewMutex(c.session(), c.name)
		c.must(holder.Lock(c.ctx))
		lost := c.enqueue(func() error { return c.call(victim, "lock/lock", first) })
		kept := c.enqueue(func() error { return c.call(survivor, "lock/lock", second) })

		n.kill()
		if <-lost == nil {
			t.Fatal("a call to a dead node acquired the lock")
		}
		retried := c.enqueue(func() error { return c.call(survivor, "lock/lock", first) })
		library := c.enqueue(func() error { return last.Lock(c.ctx) })
		c.stillWait(retried, kept, library)
		c.must(holder.Unlock(c.ctx))
		c.must(<-retried)
		c.stillWait(kept, library)
		c.must(first.Close())
		c.must(<-kept)
		c.stillWait(library)
		c.must(second.Close())
		c.must(<-library)
		c.must(last.Unlock(c.ctx))
		c.must(n.start())
		c.awaitNode(victim)
	}
}

func TestTheElectionServiceSharesAnElectionWithTheLibrary(t *testing.T) {
	c := newContenders(t, "/shared-election/")
	c.awaitNode(0)
	e, candidate := concurrency.NewElection(c.session(), c.name), c.session()
	c.must(e.Campaign(c.ctx, "library"))
	service := c.enqueue(func() error { return c.call(0, "election/campaign", candidate) })
	c.must(e.Resign(c.ctx))
	c.must(<-service)
	library := c.enqueue(func() error { return e.Campaign(c.ctx, "library") })
	if leader, err := e.Leader(c.ctx); err != nil || string(leader.Kvs[0].Value) != "service" {
		t.Fatalf("the leader is %v, %v", leader, err)
	}
	c.stillWait(library)
	c.must(candidate.Close())
	c.must(<-library)
}
