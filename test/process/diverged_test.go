package process

import (
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/metapb"
	"github.com/flotilla-kv/flotilla/rpc"
)

// wantCode runs a CLI command, checks its exit code and returns its output.
func (c *cluster) wantCode(code int, args ...string) string {
	c.T.Helper()
	r := c.Flotilla(args...)
	if r.Code != code {
		c.T.Fatalf("flotilla %s exited with %d, want %d:\n%s%s", strings.Join(args, " "), r.Code, code,
			r.Stdout, r.Stderr)
	}
	return r.Stdout + r.Stderr
}

// awaitOutput repeats a CLI command until its output contains words.
func (c *cluster) awaitOutput(command, words string) {
	c.T.Helper()
	c.poll(fmt.Sprintf("flotilla %s to print %q", command, words), func() error {
		if r := c.Flotilla(strings.Fields(command)...); !strings.Contains(r.Stdout, words) {
			return fmt.Errorf("exit code %d\n%s%s", r.Code, r.Stdout, r.Stderr)
		}
		return nil
	})
}

// awaitEqualReplicas waits until the running replicas of each range have applied the same entries,
// and ready holds for each of them. It queries them through one node.
func (c *cluster) awaitEqualReplicas(via *process, ready func(*adminpb.RangeInfo) bool) {
	c.T.Helper()
	conn, err := rpc.Dial(via.Listen)
	if err != nil {
		c.T.Fatal(err)
	}
	defer conn.Close() //nolint:errcheck // only read
	all := &adminpb.CopiesRequest{Start: []byte{0}, End: []byte{0xff}}
	c.poll("all replicas to catch up", func() error {
		reply, err := adminpb.NewCopiesClient(conn).Copies(c.T.Context(), all)
		applied := map[uint64]uint64{}
		for _, x := range reply.GetCopies() {
			id, index := x.GetRange().GetDescriptor_().GetRangeId(), x.GetReplica().GetApplied()
			if other, seen := applied[id]; seen && other != index || id != 0 && !ready(x.GetRange()) {
				return fmt.Errorf("waiting for r%d on n%d", id, x.GetNodeId())
			}
			applied[id] = index
		}
		return err
	})
}

func wantWords(t *testing.T, text string, words ...string) {
	t.Helper()
	for _, w := range words {
		if !strings.Contains(text, w) {
			t.Errorf("%q is missing from:\n%s", w, text)
		}
	}
}

// reportDivergence notifies a node that a range has lost committed entries.
func reportDivergence(p *process, id uint64) {
	p.T.Helper()
	conn, err := rpc.Dial(p.Listen)
	if err != nil {
		p.T.Fatal(err)
	}
	defer conn.Close() //nolint:errcheck // it only asked
	_, err = adminpb.NewContestsClient(conn).Contest(p.T.Context(), &metapb.Contest{
		RangeId: id, FoundMillis: time.Now().UnixMilli(),
		Knows: &metapb.Account{NodeId: 1, Index: 20, Term: 7},
		Lacks: &metapb.Account{NodeId: 3, LastIndex: 15},
	})
	if err != nil {
		p.T.Fatal(err)
	}
}

// A node learns that range 2 has lost committed entries. Every node stops serving the range and
// reports it. An administrator compares the replicas and chooses one; newer data from the others is
// salvaged and can be imported.
func TestADivergedRangeHaltsUntilAReplicaIsChosen(t *testing.T) {
	long(t)
	c := startCluster(t, 3)
	c.wantCode(0, "kv", "put", "a", "first")
	c.wantCode(0, "kv", "put", "gone", "later")
	// n3 misses the following writes.
	others, n3 := []*process{c.process(1), c.process(2)}, c.process(3)
	n3.Kill()
	c.wantCode(0, "kv", "put", "a", "second")
	c.wantCode(0, "kv", "del", "gone")
	for _, p := range others {
		reportDivergence(p, 2)
	}
	c.awaitOutput("status", "r2 is unavailable until an administrator chooses a replica")
	if r := c.Flotilla("--timeout", "2s", "kv", "get", "a"); r.Code == 0 ||
		!strings.Contains(r.Stderr, "diverged r2") {
		t.Errorf("a diverged range still serves: exit %d, %s%s", r.Code, r.Stdout, r.Stderr)
	}
	c.wantCode(10, "health")
	// n3 learns of the divergence when it returns.
	n3.Start()
	c.awaitOutput("ranges diverged r2", "n3    halted")
	wantWords(t, c.wantCode(0, "ranges", "diverged", "r2"), "r2 has been halted since",
		"the replica on n1 knows that entry 20 of term 7", "ranges recover r2 --keep")
	folder, n2 := t.TempDir(), others[1]
	n2.Kill()
	out := c.wantCode(0, "ranges", "recover", "r2", "--keep", "n3", "--save", folder)
	wantWords(t, out, "n1 has 1 value newer than n3", "n1 has deleted 1 key that n3 still has",
		"r2 recovered from the replica on n3")
	if got := c.wantCode(0, "kv", "get", "a"); strings.TrimSpace(got) != "first" {
		t.Errorf("the chosen replica serves %q", got)
	}
	// The node that was down keeps its replica until the administrator includes it in the recovery.
	n2.Start()
	c.awaitOutput("status", "n2 keeps a replica of r2 that was not chosen")
	out = c.wantCode(0, "ranges", "recover", "r2", "--keep", "n3", "--save", folder)
	wantWords(t, out, "n2 has 1 value newer than n3")
	c.AwaitHealthy(90 * time.Second) // the other replicas are rebuilt
	c.wantCode(0, "kv", "import", "--format", "jsonl", filepath.Join(folder, "r2-n1.jsonl"))
	if got := c.wantCode(0, "kv", "get", "a"); strings.TrimSpace(got) != "second" {
		t.Errorf("the salvaged data was imported as %q", got)
	}
	deleted, err := os.ReadFile(filepath.Join(folder, "r2-n1.deleted"))
	if err != nil {
		t.Fatal(err)
	}
	c.wantCode(0, append([]string{"kv", "del", "--hex"}, strings.Fields(string(deleted))...)...)
	c.wantCode(3, "kv", "get", "gone")
}

// Two of three nodes are restored from older disk snapshots while the third is down, and resume
// serving. When the third returns with newer data they stop, and an administrator recovers the
// cluster from it.
func TestARolledBackMajorityHaltsAndIsRecovered(t *testing.T) {
	long(t)
	c := startCluster(t, 3)
	c.wantCode(0, "kv", "put", "k", "old")
	back := c.Nodes[1:]
	var copies []string
	for _, p := range back {
		copies = append(copies, snapshotDisk(p))
	}
	for i := range 20 {
		c.wantCode(0, "kv", "put", fmt.Sprint("k", i), "acknowledged")
	}
	c.wantCode(0, "kv", "put", "k", "new")
	c.Nodes[0].Kill()
	for i, p := range back {
		restoreDisk(p, copies[i])
		p.Start()
	}
	c.awaitOutput("kv get k", "old")
	c.Nodes[0].Start()
	for _, p := range back {
		if log := p.AwaitExit(60 * time.Second); !strings.Contains(log, "disk was rolled back") {
			t.Errorf("n%d did not log why it exited", p.ID)
		}
	}
	wantWords(t, c.wantCode(2, "ranges", "recover", "--all", "--keep", "n1", "r2"), "either a RANGE")
	r := c.Flotilla("ranges", "recover", "r2", "--keep", "n1")
	if r.Code == 0 || !strings.Contains(r.Stderr, "--gone") {
		t.Errorf("recovery while the others could form a quorum: exit %d, %s", r.Code, r.Stderr)
	}
	c.wantCode(0, "ranges", "recover", "--all", "--keep", "n1", "--gone", "n2,n3")
	if got := c.wantCode(0, "kv", "get", "k"); strings.TrimSpace(got) != "new" {
		t.Errorf("the most recent replica serves %q", got)
	}
	for _, p := range back {
		p.Data += "-new"
		at := slices.Index(p.Flags, "--data") + 1
		p.Flags[at] = p.Data
		p.Start()
	}
	c.awaitOutput("nodes ls", "n5")
	c.wantCode(0, "nodes", "decommission", "n2", "n3")
	c.AwaitHealthy(120 * time.Second)
	if got := c.wantCode(0, "kv", "get", "k19"); strings.TrimSpace(got) != "acknowledged" {
		t.Errorf("at the end, an acknowledged write reads as %q", got)
	}
}

// n2 is restored from a snapshot that predates some splits and forms a quorum with n3, which missed
// them. The two then split at different keys. When n1 returns, the two sides of the split brain
// have overlapping ranges. All of those ranges halt, one command chooses a side, and newer data
// from the other side is imported.
func TestRecoveryChoosesBetweenHistoriesWithDifferentSplits(t *testing.T) {
	long(t)
	c := startCluster(t, 3)
	n1, n2, n3 := c.process(1), c.process(2), c.process(3)
	keys := []string{"a", "d", "g", "k", "p", "u"}
	write := func(value string, nodes ...*process) {
		t.Helper()
		var at []string
		for _, p := range nodes {
			at = append(at, p.Listen)
		}
		cl := c.Open(at...)
		for _, k := range keys {
			for _, key := range []string{k, k + "-" + value} {
				if _, err := cl.Put(t.Context(), []byte(key), []byte(value)); err != nil {
					t.Fatal(err)
				}
			}
		}
	}
	write("old", n1, n2, n3)
	n3.Kill()
	older := snapshotDisk(n2)
	for _, k := range []string{"c", "h", "q"} {
		c.wantCode(0, "ranges", "split", "--at", k)
	}
	write("first", n1, n2)
	n1.Kill()
	n2.Kill()
	restoreDisk(n2, older)
	n2.Start()
	n3.Start()
	c.awaitOutput("kv get a", "old")
	for _, k := range []string{"e", "m"} {
		c.wantCode(0, "ranges", "split", "--at", k)
	}
	write("second", n2, n3)
	n1.Start()
	// n1's ranges start at "", c, h and q; n3's start at "", e and m.
	for _, start := range []string{"c", "h", "q"} {
		c.awaitOutput("ranges diverged", fmt.Sprintf("n1    halted  %q", start))
	}
	for _, start := range []string{"e", "m"} {
		c.awaitOutput("ranges diverged", fmt.Sprintf("n3    halted  %q", start))
	}
	wantWords(t, c.wantCode(10, "health"), "split brain", "ranges diverged r2")
	folder := t.TempDir()
	c.wantCode(0, "ranges", "recover", "r2", "--keep", "n1", "--save", folder)
	cl := c.Open(n1.Listen, n3.Listen)
	want := func(key, value string) {
		t.Helper()
		if got, err := cl.Get(t.Context(), []byte(key)); err != nil || string(got.Value) != value {
			t.Errorf("%s is %q, want %q: %v", key, got.Value, value, err)
		}
	}
	for _, k := range keys {
		want(k, "first")
	}
	saved, err := filepath.Glob(filepath.Join(folder, "*.jsonl"))
	if err != nil || len(saved) == 0 {
		t.Fatalf("no data was salvaged: %v", err)
	}
	for _, f := range saved {
		c.wantCode(0, "kv", "import", "--format", "jsonl", f)
	}
	for _, k := range keys {
		want(k, "second")
		want(k+"-first", "first")
	}
	for _, p := range []*process{n1, n3} {
		if !isAlive(p) {
			t.Errorf("n%d has exited", p.ID)
		}
	}
}

// Three of five nodes are lost permanently, and an administrator chooses the survivor that missed a
// write. Recovery discards the other survivor's replica like a diverged one, so its newer data must
// be salvaged first.
func TestNewerDataOfAnotherSurvivorIsSalvaged(t *testing.T) {
	quick(t)
	c := startCluster(t, 5, "--replication", "5")
	c.until(90*time.Second, replicated(5))
	c.wantCode(0, "kv", "put", "k", "old")
	n1 := c.process(1)
	n1.Kill()
	c.wantCode(0, "kv", "put", "k", "new")
	c.awaitOutput("kv get k", "new")
	c.awaitEqualReplicas(c.process(2), func(*adminpb.RangeInfo) bool { return true })
	for id := uint64(3); id <= 5; id++ {
		c.process(id).Kill()
	}
	n1.Start()
	folder := t.TempDir()
	c.awaitOutput("ranges diverged r2", "n1    waiting") // n1 has started
	c.wantCode(0, "ranges", "recover", "--all", "--keep", "n1", "--gone", "n3,n4,n5", "--save", folder)
	c.awaitOutput("kv get k", "old")
	saved := filepath.Join(folder, "r2-n2.jsonl")
	if _, err := os.Stat(saved); err != nil {
		t.Fatalf("the write that only n2 had is lost: %v", err)
	}
	c.wantCode(0, "kv", "import", "--format", "jsonl", saved)
	c.awaitOutput("kv get k", "new")
}

// One of three nodes accepts connections but never responds. The other replicas can still be
// compared and recovered, without waiting for that node at every step.
func TestRecoveryWorksWhileANodeHangs(t *testing.T) {
	long(t)
	c := startCluster(t, 3)
	c.wantCode(0, "kv", "put", "a", "first")
	c.process(3).Signal(syscall.SIGSTOP)
	for id := 1; id <= 2; id++ {
		reportDivergence(c.process(uint64(id)), 2)
	}
	wantWords(t, c.wantCode(0, "--timeout", "3s", "ranges", "diverged", "r2"), "n1    halted",
		"n3    no answer")
	c.wantCode(0, "ranges", "recover", "r2", "--keep", "n1", "--save", t.TempDir())
	if got := c.wantCode(0, "kv", "get", "a"); strings.TrimSpace(got) != "first" {
		t.Errorf("the chosen replica serves %q", got)
	}
}

// n2 is restored from an older snapshot and splits ranges with n3. An administrator chooses n1's
// side of the split brain, which removes the other side's ranges. Later splits must not reuse their
// IDs: n3 would consider those ranges removed and report that to its peers.
func TestRangeIDsAreNotReusedAfterRecovery(t *testing.T) {
	long(t)
	c := startCluster(t, 3)
	n1, n2, n3 := c.process(1), c.process(2), c.process(3)
	c.wantCode(0, "kv", "put", "a", "old")
	n3.Kill()
	older := snapshotDisk(n2)
	c.wantCode(0, "placement", "pause")
	c.wantCode(0, "placement", "resume")
	keys := []string{"a", "e", "k", "p", "u"}
	for _, k := range keys {
		c.wantCode(0, "kv", "put", k, "chosen")
	}
	n1.Kill()
	restoreDisk(n2, older)
	n2.Start()
	n3.Start()
	c.awaitOutput("kv get a", "old")
	for _, k := range []string{"e", "k", "p"} {
		c.wantCode(0, "ranges", "split", "--at", k)
	}
	n1.Start()
	for _, id := range []string{"r1", "r2"} {
		c.awaitOutput("ranges diverged", id+" has been halted")
		c.awaitOutput("ranges diverged", id+"     n3    halted")
	}
	for _, id := range []string{"r1", "r2"} {
		c.eventually("ranges", "recover", id, "--keep", "n1", "--save", t.TempDir())
	}
	// n2 is rejected and rejoins as a new node.
	n2.AwaitExit(60 * time.Second)
	n2.Data += "-new"
	n2.Flags[slices.Index(n2.Flags, "--data")+1] = n2.Data
	n2.Start()
	c.awaitOutput("nodes ls", "n4")
	c.wantCode(0, "nodes", "decommission", "n2")
	for _, k := range []string{"d", "h"} {
		c.AwaitHealthy(90 * time.Second)
		c.wantCode(0, "ranges", "split", "--at", k)
		n1.Kill() // make n1 allocate new range IDs after its restart
		n1.Start()
	}
	c.AwaitHealthy(90 * time.Second)
	for _, k := range keys {
		if got := c.wantCode(0, "kv", "get", k); strings.TrimSpace(got) != "chosen" {
			t.Errorf("%s is %q", k, got)
		}
	}
}
