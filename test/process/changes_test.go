package process

import (
	"bytes"
	"crypto/sha256"
	"encoding/json"
	"fmt"
	"math/rand/v2"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/test/testcluster"
)

// changesOf returns the changes that flotilla backup changes has printed, and its last position.
func changesOf(t *testing.T, output string) (changes []string, position string) {
	for text := range strings.Lines(output) {
		var line struct {
			Key, Value, Position string
			KeyB64               []byte `json:"key_b64"`
			Version              uint64 `json:",string"`
			Deleted              bool
		}
		if err := json.Unmarshal([]byte(text), &line); err != nil {
			t.Fatal(err)
		}
		if position = line.Position; position == "" {
			changes = append(changes, describeChange(line.Key+string(line.KeyB64), line.Value, line.Version,
				line.Deleted))
		}
	}
	return changes, position
}

func describeChange(key, value string, version uint64, deleted bool) string {
	return fmt.Sprintf("%d %q %x %t", version, key, sha256.Sum256([]byte(value)), deleted)
}

func TestTheFeedEqualsAWatch(t *testing.T) {
	long(t)
	a, _ := startSites(t, 1, nil)
	ctx, feed := t.Context(), []string{"backup", "changes", "--backup", a.backup}
	a.wantCode(0, "ranges", "split", "--at", "m")
	a.backUp()
	began := a.touch()
	stop := (&siteLog{versions: map[int]client.Version{}}).write(a)
	a.backUp()
	got, position := changesOf(t, a.wantCode(0, append(feed, "--after-version", fmt.Sprint(began))...))
	a.must(a.agent.Stop())
	a.Nodes[0].Kill()
	a.Nodes[0].Start()
	a.must(a.db.Txn(ctx, func(tx *client.Tx) error {
		for i, size := range []int{8 << 20, 8 << 20, 8 << 20, 8<<20 - 100, 0} {
			tx.Put([]byte{0xff, byte(i)}, bytes.Repeat([]byte("v"), size))
		}
		return nil
	}))
	a.agent.Start()
	stop()
	ended := a.touch()
	a.backUp()
	rest, _ := changesOf(t, a.wantCode(0, append(feed, "--after", position)...))
	got = append(got, rest...)
	for batch, err := range a.db.Watch(ctx, nil, nil, client.AfterVersion(client.Version(began))) {
		a.must(err)
		for _, e := range batch.Events {
			if want := describeChange(string(e.Key), string(e.Value), uint64(e.Version),
				e.Deleted); got[0] != want {
				t.Fatalf("the feed has %s, and the watch %s", got[0], want)
			}
			if got = got[1:]; uint64(e.Version) == ended {
				return
			}
		}
	}
}

func TestTheSQLiteMirrorSurvivesBeingKilled(t *testing.T) {
	long(t)
	if exec.Command("python3", "-c", "import sqlite3").Run() != nil {
		t.Skip("SKIPPED: python3 with sqlite3 is not installed")
	}
	a, _ := startSites(t, 1, nil)
	stop := (&siteLog{versions: map[int]client.Version{}}).write(a)
	a.eventually("kv", "get", "count")
	a.backUp()
	file := filepath.Join(t.TempDir(), "mirror.db")
	mirror := []string{
		"python3", "../../python/examples/mirror_sqlite.py", file,
		a.Binary("flotilla"), "backup", "changes", "--backup", a.backup,
	}
	run := func(command ...string) (count string) {
		_ = exec.Command("env", append(slices.Clone(a.env), command...)...).Run() // it may be killed
		r := testcluster.Run(t, "", "python3", "-c", fmt.Sprintf(`import sqlite3, sys
rows = dict(sqlite3.connect(sys.argv[1]).execute("SELECT * FROM keys ORDER BY key"))
n = int(rows[b"count"])
assert [int(v) for k, v in rows.items() if k > b"w"] == list(range(1, n + 1))[-%d:], rows
print(n)`, siteWindow), file)
		if r.Code != 0 {
			t.Fatal(r.Stderr)
		}
		return strings.TrimSpace(r.Stdout)
	}
	run(mirror...)
	for i := range 12 { // kills the receiver with the feed, or only the feed
		killer := []string{"timeout", "-s", "KILL", fmt.Sprint(0.05 + rand.Float64())}
		run(append(slices.Insert(slices.Clone(mirror), i%2*3, killer...), "--follow")...)
	}
	stop()
	a.backUp()
	if got, want := run(mirror...), strings.TrimSpace(a.wantCode(0, "kv", "get", "count")); got != want {
		t.Errorf("the mirror's count is %s, want %s", got, want)
	}
}
