package process

import (
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os/exec"
	"strings"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/test/testcluster"
)

// Imports records while ranges split and one node is killed and restarted, then exports them and
// compares the bytes. Every record must have exactly one version.
func TestImportSurvivesAKillAndExportsTheSameBytes(t *testing.T) {
	quick(t)
	c := startCluster(t, 3, "--range-size", "262144")
	const records = 30_000
	var in strings.Builder
	for i := range records {
		fmt.Fprintf(&in, "word/%06d\tvalue %d of a record that takes some bytes \\t\\\\ %x\n",
			i, i, i*2654435761)
	}
	cmd := exec.Command(testcluster.Binary(t, "flotilla"), "--endpoints", strings.Join(c.Endpoints(), ","),
		"kv", "import", "--format", "tsv")
	var talk strings.Builder
	cmd.Stderr, cmd.Stdout = &talk, &talk
	pipe, err := cmd.StdinPipe()
	if err == nil {
		err = cmd.Start()
	}
	if err != nil {
		t.Fatal(err)
	}
	defer pipe.Close() //nolint:errcheck // ends the import if the test fails
	// The import cannot finish before the pipe is closed, and has writes in flight after each part.
	feed := func(quarter int) {
		t.Helper()
		part := in.String()[in.Len()*quarter/4 : in.Len()*(quarter+1)/4]
		if _, err := io.WriteString(pipe, part); err != nil {
			exit := cmd.Wait()
			t.Fatalf("feed the import: %v, %v\n%s", err, exit, &talk)
		}
	}
	feed(0)
	c.awaitOutput("kv get word/000000", "value 0")
	feed(1)
	c.Nodes[1].Kill()
	feed(2)
	c.Nodes[1].Start()
	feed(3)
	if err := errors.Join(pipe.Close(), cmd.Wait()); err != nil {
		t.Fatalf("import: %v\n%s", err, talk.String())
	}
	c.AwaitHealthy(60 * time.Second)
	out := c.Flotilla("kv", "export", "--format", "tsv")
	if out.Code != 0 {
		t.Fatalf("export: exit %d\n%s", out.Code, out.Stderr)
	}
	if recordLines(out.Stdout) != in.String() {
		t.Errorf("export differs: %d bytes instead of %d", len(out.Stdout), in.Len())
	}
	checkVersions(t, c, records)
	c.poll("the ranges to split", func() error { // splits run behind the writes
		ranges := c.Flotilla("-o", "json", "ranges", "ls")
		if n := strings.Count(ranges.Stdout, `"generation"`); n < 4 {
			return fmt.Errorf("only %d ranges:\n%s", n, ranges.Stdout)
		}
		return nil
	})
}

// checkVersions waits until the range directory, whose counts are exact for idle ranges, reports
// one key and one version per record.
func checkVersions(t *testing.T, c *cluster, records int) {
	t.Helper()
	keys, versions := 0, 0
	for end := time.Now().Add(30 * time.Second); time.Now().Before(end); {
		keys, versions = 0, 0
		out := c.Flotilla("-o", "json", "ranges", "ls").Stdout
		for line := range strings.Lines(out) {
			var r struct {
				ID, Keys, Versions int
			}
			if json.Unmarshal([]byte(line), &r) == nil && r.ID != 1 {
				keys, versions = keys+r.Keys, versions+r.Versions
			}
		}
		if keys == records && versions == records {
			return
		}
		time.Sleep(500 * time.Millisecond)
	}
	t.Errorf("%d keys and %d versions for %d records", keys, versions, records)
}
