package process

import (
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/client"
)

// The client that wrote the key has exited, and every node has crashed since, so only the stored
// expiry can cause the deletion.
func TestKeyExpiresAfterACrashOfAllNodes(t *testing.T) {
	long(t)
	c := startCluster(t, 3)
	c.eventually("kv", "put", "k", "v", "--ttl", "6s")
	r, err := c.Open().Get(t.Context(), []byte("k"))
	if err != nil {
		t.Fatal(err)
	}
	for _, n := range c.Nodes {
		n.Kill()
	}
	c.Nodes[1].Start()
	c.Nodes[2].Start()
	watcher := c.Open(c.Nodes[1].Listen, c.Nodes[2].Listen)
	for batch, err := range watcher.Watch(t.Context(), nil, nil, client.AfterVersion(r.Version)) {
		if err != nil {
			t.Fatal(err)
		}
		if len(batch.Events) > 0 {
			if e := batch.Events[0]; !e.Deleted || time.Now().Before(r.Expires) {
				t.Errorf("got %+v for a key that expires at %v", e, r.Expires)
			}
			break
		}
		if batch.Version.Time().After(r.Expires.Add(time.Minute)) {
			t.Fatal("the key was never deleted")
		}
	}
	if got := c.Flotilla("kv", "get", "k"); got.Code != 3 {
		t.Errorf("get of an expired key: %+v", got)
	}
}

func TestBackupsAndExportsKeepExpiries(t *testing.T) {
	long(t)
	dir := t.TempDir()
	r := startRestoreRig(t, dir)
	r.expect(2, "kv put base v --ttl 0", "positive duration")
	r.ok("kv put base v --ttl 7d")
	r.ok("kv put short v --ttl 1ms")
	r.put("plain", "v")
	r.startAgent()
	r.ok("kv cas log v --if-absent --ttl 3600")
	r.awaitBackup(r.version("log"))
	want := r.ok("kv export").Stdout
	if strings.Count(want, `"expires"`) != 2 || strings.Count(recordLines(want), "\n") != 3 {
		t.Fatalf("the export is %s", want)
	}
	r.expect(1, "kv export --format tsv", "has a TTL")
	r.expect(1, "restore --format tsv --out -", "has a TTL")
	r.ok("kv get base -o json", `"expires"`)
	file := filepath.Join(dir, "keys.jsonl")
	r.ok("restore --out " + file)
	next := startRestoreRig(t, dir)
	for _, load := range []string{"restore", "kv import " + file, "kv import --bulk " + file} {
		next.ok(load)
		if got := next.ok("kv export").Stdout; got != want {
			t.Errorf("after %s:\n%swant:\n%s", load, got, want)
		}
		next.ok("kv put base v") // the same value, without the expiry
	}
}
