package process

import (
	"errors"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/client"
)

// Whichever node is killed, including the one that tracks session expiry, a live client keeps its
// session and keys, and a dead client loses them.
func TestASessionOutlivesEveryNodeButNotItsClient(t *testing.T) {
	long(t)
	c := newCluster(t, 3)
	c.StartAll()
	program, other := c.Open(), c.Open()
	session, err := program.NewSession(t.Context(), 10*time.Second)
	if err != nil {
		t.Fatal(err)
	}
	key := []byte("held")
	version, err := session.Put(t.Context(), key, nil)
	if err != nil {
		t.Fatal(err)
	}
	for _, p := range c.Nodes {
		p.Kill()
		if _, err := other.Put(t.Context(), []byte("beside"), nil); err != nil {
			t.Errorf("without node %d: %v", p.ID, err)
		}
		p.Start()
		c.AwaitHealthy(90 * time.Second)
		r, err := other.Get(t.Context(), key)
		if session.Err() != nil || err != nil || r.Version != version {
			t.Fatalf("after node %d was killed: session %v, key %v at %d, not %d", p.ID, session.Err(),
				err, r.Version, version)
		}
	}
	if err := program.Close(); err != nil {
		t.Fatal(err)
	}
	for batch, err := range other.Watch(t.Context(), key, append(key, 0), client.AfterVersion(version)) {
		if err != nil {
			t.Fatal(err)
		}
		if len(batch.Events) > 0 {
			break
		}
	}
	if _, err := other.Get(t.Context(), key); !errors.Is(err, client.ErrNotFound) {
		t.Errorf("the dead client's key: %v", err)
	}
}
