package process

import (
	"errors"
	"fmt"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/ops"
	"github.com/flotilla-kv/flotilla/ops/record"
)

// A node of the previous release bootstraps the cluster, and so runs the placement driver. Once it
// is upgraded, a backup's record holds history without any agent, through a crash of all nodes.
func TestABackupRecordNeedsANewerReleaseAndSurvivesACrash(t *testing.T) {
	long(t)
	const window = time.Second
	ctx, old := t.Context(), releasedPrograms(t, secondRelease)
	c := newCluster(t, 3, "--gc-window", window.String())
	first, current := c.Nodes[0], c.Nodes[0].Executable
	first.Executable = filepath.Join(old, "flotilla-node")
	c.StartAll()

	b := record.Backup{Header: record.Header{Name: "b"}, Checkpoint: 1, MaxLag: window}
	for _, p := range c.Nodes[:2] {
		records := record.New(c.Open(p.Listen))
		_, err := records.PutBackup(ctx, b)
		if !errors.Is(err, ops.ErrRefused) || !strings.HasSuffix(err.Error(), "upgrade n1") {
			t.Errorf("creating a record through n%d returned %v", p.ID, err)
		}
		if list, err := records.Backups(ctx); err != nil || len(list) != 0 {
			t.Errorf("n%d lists %v, %v", p.ID, list, err)
		}
	}
	first.Kill()
	first.Executable = current
	first.Start()
	c.AwaitHealthy(time.Minute)

	cl, key := c.Open(), []byte("k")
	put := func(value string) client.Version {
		version, err := cl.Put(ctx, key, []byte(value))
		if err != nil {
			t.Fatal(err)
		}
		return version
	}
	version, records := put("old"), record.New(cl)
	b.Checkpoint = hlc.Timestamp(version)
	if _, err := records.PutBackup(ctx, b); err != nil {
		t.Fatal(err)
	}
	for _, p := range c.Nodes {
		p.Kill()
	}
	for _, p := range c.Nodes {
		p.Start()
	}
	put("new")
	time.Sleep(5 * window)
	if _, err := cl.Get(ctx, key, client.AtVersion(version)); err != nil {
		t.Errorf("a read at the checkpoint returned %v", err)
	}
	const unhealthy, problem = 10, "behind: no agent has been running for"
	c.awaitOutput("status", problem)
	if text := c.wantCode(unhealthy, "health"); !strings.Contains(text, "next: start flotilla backup run") {
		t.Errorf("health names no next step: %s", text)
	}

	if err := records.RemoveBackup(ctx, b.Name, 0); err != nil {
		t.Fatal(err)
	}
	c.AwaitHealthy(time.Minute)
	c.poll("the history to be collected", func() error {
		if _, err := cl.Get(ctx, key, client.AtVersion(version)); !errors.Is(err, client.ErrTooOld) {
			return fmt.Errorf("a read at the checkpoint returned %v", err)
		}
		return nil
	})
}
