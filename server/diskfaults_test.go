package server

import (
	"bytes"
	"context"
	"crypto/rand"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/store"
	"github.com/flotilla-kv/flotilla/store/mvcc"
	"github.com/flotilla-kv/flotilla/test/wait"
)

// corruptValue flushes the node's store, and flips a bit of the table that holds a value.
func (r *testNode) corruptValue(t *testing.T, value []byte) {
	t.Helper()
	if err := r.n.store.Flush(); err != nil {
		t.Fatal(err)
	}
	tables, _ := filepath.Glob(filepath.Join(r.cfg.Data, "engine", "*.sst"))
	for _, path := range tables {
		data, _ := os.ReadFile(path)
		if at := bytes.Index(data, value[len(value)/2:][:16]); at >= 0 {
			f, err := os.OpenFile(path, os.O_WRONLY, 0)
			if err != nil {
				t.Fatal(err)
			}
			defer f.Close()
			if _, err := f.WriteAt([]byte{data[at] ^ 1}, int64(at)); err != nil {
				t.Fatal(err)
			}
			return
		}
	}
	t.Fatal("no table holds the value")
}

func TestLeaderWithCorruptTableTransfersLeadershipAndStaysUnhealthy(t *testing.T) {
	t.Parallel()
	// A repair would stop the node, and remove the table.
	nodes := startCluster(t, 3, stableLeases, fastPlacement, func(cfg *Config) { cfg.AutoRepair = false })
	nodes[0].healthy(t, 3, 0)
	c := nodes[0].open(t)
	ctx, cancel := context.WithTimeout(t.Context(), wait.Timeout)
	defer cancel()
	values := map[string][]byte{}
	for _, key := range []string{"a", "k", "z"} { // each fills a block
		values[key] = make([]byte, 32<<10)
		_, _ = rand.Read(values[key])
		if _, err := c.Put(ctx, []byte(key), values[key]); err != nil {
			t.Fatal(err)
		}
	}
	d, _, _ := nodes[0].n.table.Route(userKey("k"))
	var sick *testNode
	eventually(t, "a node leads a range", func(context.Context) error {
		id := ids.RangeID(d.GetRangeId())
		i := slices.IndexFunc(nodes, func(r *testNode) bool { return r.n.table.Leads(id) })
		if i < 0 {
			return fmt.Errorf("%v has no leader", id)
		}
		sick = nodes[i]
		return nil
	})
	sick.corruptValue(t, values["k"])

	// Placement may have moved the leader since, so a direct read ensures that the corruption is
	// detected.
	if _, err := mvcc.Compute(sick.n.store.State().DB(), userKey("a"), userKey("z")); !store.IsDiskError(err) {
		t.Fatalf("a read of the corrupt block: %v", err)
	}
	if got, err := c.Get(ctx, []byte("k")); err != nil || !bytes.Equal(got.Value, values["k"]) {
		t.Fatalf("the get failed despite two intact replicas: %v", err)
	}
	other := nodes[slices.IndexFunc(nodes, func(r *testNode) bool { return r != sick })]
	reported := func(ctx context.Context) error {
		reply, err := other.Status(ctx, &adminpb.StatusRequest{})
		problems := reply.GetProblems()
		if len(problems) != 1 || !strings.HasPrefix(problems[0], sick.n.self.String()+" has a disk error") ||
			!strings.Contains(problems[0], ".sst is corrupt") || !strings.Contains(problems[0], "new node") {
			return fmt.Errorf("problems %q: %w", problems, err)
		}
		return nil
	}
	eventually(t, "the status reports the corruption", reported)

	sick.stop()
	<-sick.ended
	sick = run(t, sick.cfg)
	eventually(t, "the status reports the corruption after a restart", reported)
}
