package process

import (
	"bytes"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/test/testcluster"
	"github.com/flotilla-kv/flotilla/test/testport"
	"github.com/flotilla-kv/flotilla/test/wait"
)

// Bad input produces one line with the cause and the remedy, the documented exit code, and no data
// loss.
func TestBadInputToTheCommandLine(t *testing.T) {
	quick(t)
	c := startCluster(t, 1)
	if r := c.Flotilla("kv", "put", "kept", "value"); r.Code != 0 {
		t.Fatalf("put: %s", r.Stderr)
	}
	long := strings.Repeat("k", 64<<10)
	for _, x := range []struct {
		name  string
		in    string
		args  []string
		code  int
		words []string
	}{
		{"no such flag", "", []string{"kv", "get", "a", "--bogus"}, 2, []string{"--bogus", "--help"}},
		{"no such command", "", []string{"kv", "gett"}, 2, []string{`did you mean "get"`}},
		{"empty key", "", []string{"kv", "put", "", "v"}, 2, []string{"the key is empty"}},
		{"key of 64 KiB", "", []string{"kv", "put", long, "v"}, 1,
			[]string{"65536 bytes", "limit is 65535"}},
		{"value of 9 MiB", strings.Repeat("v", 9<<20), []string{"kv", "put", "big", "-"}, 1,
			[]string{`put "big"`, "9437184 bytes", "limit is 8388608", "--max-value-size"}},
		{"no such key", "", []string{"kv", "get", "none"}, 3, []string{`get "none"`}},
		{"failed compare-and-swap", "", []string{"kv", "cas", "kept", "x", "--if-absent"}, 4, []string{"kept"}},
		{"negative limit", "", []string{"kv", "scan", "--limit", "-1"}, 2, []string{"--limit"}},
		{"empty endpoint list", "", []string{"--endpoints", "", "kv", "get", "a"}, 2,
			[]string{"--endpoints is empty"}},
		{"HTTP port", "", []string{"--endpoints", c.Nodes[0].HTTP, "kv", "get", "a"}, 5,
			[]string{c.Nodes[0].HTTP, "--http"}},
		{"no listener", "", []string{"--endpoints", "127.0.0.1:1", "kv", "get", "a"}, 5,
			[]string{"127.0.0.1:1 (connection refused)", "scripts/cluster up"}},
		{"transfer to an unknown node", "", []string{"ranges", "transfer", "r2", "n9"}, 1,
			[]string{"r2", "n9", "n1"}},
		{"import without a tab", "i1\t1\ni2\nlost\t3\n", []string{"kv", "import"}, 1,
			[]string{"line 2", "no tab", "nothing was imported"}},
		{"import of an empty key", "i3\t1\n\t2\n", []string{"kv", "import"}, 1,
			[]string{"line 2", "empty", "nothing was imported"}},
		{"import of broken JSON", `{"key":"i4","value":"1"}` + "\n[1]\n",
			[]string{"kv", "import", "--format", "jsonl"}, 1,
			[]string{"line 2", "array", "nothing was imported"}},
		{"import of a directory", "", []string{"kv", "import", c.Nodes[0].Data}, 1,
			[]string{c.Nodes[0].Data, "is a directory"}},
	} {
		t.Run(x.name, func(t *testing.T) {
			c.FlotillaInput(x.in, x.args...).ExpectLine(t, x.code, x.words...)
		})
	}
	want := "kept\tvalue\n"
	if r := c.Flotilla("kv", "scan"); r.Stdout != want {
		t.Errorf("left behind:\n%swant:\n%s", r.Stdout, want)
	}
}

// Keys and values with special bytes survive an export, a delete and an import, in both formats.
func TestKeysOfAnyBytesComeBackTheSame(t *testing.T) {
	quick(t)
	c := startCluster(t, 1)
	in := `{"key":"tab\tnewline\nback\\slash","value":"\u0000\r\n\t"}` + "\n" +
		`{"key_b64":"AAEJCv8=","value_b64":"/////w=="}` + "\n" +
		`{"key":"empty","value":""}` + "\n"
	if r := c.FlotillaInput(in, "kv", "import", "--format", "jsonl"); r.Code != 0 {
		t.Fatal(r.Stderr)
	}
	if r := c.Flotilla("kv", "get", "--raw", "tab\tnewline\nback\\slash"); r.Stdout != "\x00\r\n\t" {
		t.Errorf("get: %q", r.Stdout)
	}
	for _, format := range []string{"tsv", "jsonl"} {
		before := c.Flotilla("kv", "export", "--format", format).Stdout
		if strings.Count(recordLines(before), "\n") != 3 {
			t.Fatalf("%s: exported %q", format, before)
		}
		c.Flotilla("kv", "del", "--all")
		if r := c.FlotillaInput(before, "kv", "import", "--format", format); r.Code != 0 {
			t.Fatal(r.Stderr)
		}
		if after := c.Flotilla("kv", "export", "--format", format).Stdout; after != before {
			t.Errorf("%s: %q became %q", format, before, after)
		}
	}
}

// A data directory that contradicts the flags is rejected and left unchanged.
func TestADirectoryThatContradictsTheFlagsIsRejected(t *testing.T) {
	quick(t)
	c := startCluster(t, 1)
	n, dir, free := c.Nodes[0], t.TempDir(), testport.Draw(t, 2)
	start := func(data string, flags ...string) result {
		return testcluster.Run(t, "", testcluster.Binary(t, "flotilla-node"), append([]string{
			"start", "--data", data, "--listen", free[0], "--http", free[1]}, flags...)...)
	}
	start(n.Data).ExpectLine(t, 1, n.Data, "in use by another process", "its own directory")
	testcluster.Run(t, "", testcluster.Binary(t, "flotilla-node"), "start", "--data", filepath.Join(dir, "new"), "--init",
		"--listen", n.Listen, "--http", free[1]).ExpectLine(t, 1, n.Listen, "in use", "--listen")
	start(filepath.Join(dir, "none")).ExpectLine(t, 1, "no store found", "--init", "--join")
	start(filepath.Join(dir, "none"), "--bogus").ExpectLine(t, 2, "--bogus", "--help")
	// A wrong --cluster must not register a node.
	start(filepath.Join(dir, "lost"), "--join", n.Listen, "--cluster", "1").
		ExpectLine(t, 1, n.Listen, "0000000000000001")
	if r := c.Flotilla("-o", "json", "nodes", "ls"); strings.Count(r.Stdout, `"id"`) != 1 {
		t.Errorf("a rejected node was registered: %s", r.Stdout)
	}
	file := filepath.Join(dir, "file")
	if err := os.WriteFile(file, []byte("precious"), 0o600); err != nil {
		t.Fatal(err)
	}
	start(file, "--init").ExpectLine(t, 1, file, "not a directory")
	start(dir, "--init").ExpectLine(t, 1, "file", "empty directory")
	if err := n.Stop(); err != nil {
		t.Fatalf("stop: %v", err)
	}
	start(n.Data, "--cluster", "1").ExpectLine(t, 1, "belongs to cluster", "--cluster")
	start(n.Data, "--node", "7").ExpectLine(t, 1, "belongs to n1", "--node 1")
	other := startCluster(t, 1)
	start(n.Data, "--join", other.Nodes[0].Listen).
		ExpectLine(t, 1, n.Data, "another cluster", "--join")
	if os.Geteuid() != 0 { // root ignores file modes
		if err := os.Chmod(n.Data, 0); err != nil {
			t.Fatal(err)
		}
		start(n.Data).ExpectLine(t, 1, n.Data, "permission")
		if err := os.Chmod(n.Data, 0o755); err != nil { //nolint:gosec // as it was
			t.Fatal(err)
		}
	}
	n.Start()
	c.AwaitHealthy(30 * time.Second)
}

// Corrupts copies of a killed node's data directory. The node must either recover all data or
// refuse to start with a one-line error.
func TestDamagedFilesAreFoundAtTheStart(t *testing.T) {
	quick(t)
	c := startCluster(t, 1)
	n := c.Nodes[0]
	for i := range 50 {
		if r := c.Flotilla("kv", "put", fmt.Sprintf("k%02d", i), strings.Repeat("v", 5000)); r.Code != 0 {
			t.Fatal(r.Stderr)
		}
	}
	// Damage to the log differs from a torn tail only if an identity record was written after it.
	identity := func() string {
		return textOf(t, filepath.Join(n.Data, "IDENTITY-A")) + textOf(t, filepath.Join(n.Data, "IDENTITY-B"))
	}
	before := identity()
	wait.For(t, "a new identity record", func() bool { return identity() != before })
	n.Kill()
	pristine := filepath.Join(t.TempDir(), "copy")
	if err := os.CopyFS(pristine, os.DirFS(n.Data)); err != nil {
		t.Fatal(err)
	}
	logs, _ := filepath.Glob(filepath.Join(pristine, "journal", "*.log"))
	biggest := ""
	for size := int64(0); len(logs) > 0; logs = logs[1:] {
		if s, err := os.Stat(logs[0]); err == nil && s.Size() > size {
			biggest, size = filepath.Base(logs[0]), s.Size()
		}
	}
	for _, x := range []struct {
		name  string
		files []string
		at    float64
	}{
		{"both identity records", []string{"IDENTITY-A", "IDENTITY-B"}, 0.02},
		{"the log, early", []string{"journal/" + biggest}, 0.1},
		{"the log, in the middle", []string{"journal/" + biggest}, 0.5},
	} {
		dir := filepath.Join(t.TempDir(), "data")
		if err := os.CopyFS(dir, os.DirFS(pristine)); err != nil {
			t.Fatal(err)
		}
		for _, f := range x.files {
			flip(t, filepath.Join(dir, f), x.at)
		}
		free := testport.Draw(t, 2)
		r := testcluster.Run(t, "", testcluster.Binary(t, "flotilla-node"), "start", "--data", dir,
			"--listen", free[0], "--http", free[1])
		t.Log(x.name)
		r.ExpectLine(t, 1, dir, "move the directory away", "join as a new node")
	}
	n.Start()
	c.AwaitHealthy(30 * time.Second)
	if r := c.Flotilla("kv", "scan", "--keys-only"); strings.Count(r.Stdout, "\n") != 50 {
		t.Errorf("%d keys, want 50", strings.Count(r.Stdout, "\n"))
	}
}

// flip flips one bit of a file, at the given fraction of its length.
func flip(t *testing.T, path string, at float64) {
	t.Helper()
	data, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	used := bytes.TrimRight(data, "\x00") // a log file has preallocated space at its end
	data[int(float64(len(used))*at)] ^= 0x40
	if err := os.WriteFile(path, data, 0o600); err != nil {
		t.Fatal(err)
	}
}

// A wiped node joins as a new node. A node with an old copy of its data directory is rejected by
// its peers, and logs why.
func TestANodeThatWasWipedOrRolledBackDoesNotVote(t *testing.T) {
	quick(t)
	c := startCluster(t, 3)
	n := c.Nodes[2]
	if err := n.Stop(); err != nil {
		t.Fatal(err)
	}
	old := filepath.Join(t.TempDir(), "old")
	if err := os.CopyFS(old, os.DirFS(n.Data)); err != nil {
		t.Fatal(err)
	}
	// Peers can detect the rollback only if they have seen a later incarnation of the node, so wait
	// until one of them has seen this incarnation.
	n.LogPath += "-second"
	n.Start()
	n.AwaitLog("raft stream opened", 30*time.Second)
	if err := n.Stop(); err != nil {
		t.Fatal(err)
	}
	if err := os.RemoveAll(n.Data); err != nil {
		t.Fatal(err)
	}
	if err := os.CopyFS(n.Data, os.DirFS(old)); err != nil {
		t.Fatal(err)
	}
	n.Start()
	n.AwaitLog("a peer refuses this node", 20*time.Second)
	n.Kill()
	n.LogPath += "-wiped" // the old log contains the first join
	if err := os.RemoveAll(n.Data); err != nil {
		t.Fatal(err)
	}
	n.Start()
	n.AwaitLog("joined the cluster; 0 replicas", 20*time.Second)
	if r := c.Flotilla("-o", "json", "nodes", "ls"); strings.Count(r.Stdout, `"id"`) != 4 {
		t.Errorf("the wiped node did not join as n4: %s", r.Stdout)
	}
}

// A node with a low file descriptor limit rejects excess connections and keeps serving the existing
// ones.
func TestIdleConnectionsAndGarbageAreHarmless(t *testing.T) {
	quick(t)
	c := startCluster(t, 1)
	cl := c.Open()
	few := testcluster.Run(t, "", "sh", "-c", `ulimit -n 64; exec "$0" "$@"`,
		testcluster.Binary(t, "flotilla-node"), "start", "--init", "--data", filepath.Join(t.TempDir(), "d"),
		"--listen", testport.Draw(t, 1)[0], "--http", testport.Draw(t, 1)[0])
	few.ExpectLine(t, 1, "limit is 64", "ulimit -n")
	const idle = 300
	for i := range idle {
		conn, err := net.Dial("tcp", c.Nodes[0].Listen)
		if err != nil {
			t.Fatal(err)
		}
		defer conn.Close()
		switch i % 3 {
		case 0:
			_, _ = conn.Write([]byte("garbage that is no preface\r\n\r\n"))
		case 1: // a frame header that claims 16 MB
			_, _ = conn.Write([]byte("PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\xff\xff\xff\x00\x00\x00\x00\x00\x01"))
		}
	}
	if _, err := cl.Put(t.Context(), []byte("k"), []byte("v")); err != nil {
		t.Errorf("an existing client: %v", err)
	}
	if r := c.Flotilla("kv", "get", "k"); r.Code != 0 || r.Stdout != "v\n" {
		t.Errorf("a new client: exit %d, %s%s", r.Code, r.Stdout, r.Stderr)
	}
}
