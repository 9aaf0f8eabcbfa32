package process

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/client"
)

// placed is a range as listed by the CLI.
type placed struct {
	ID       uint64 `json:"id"`
	System   bool   `json:"system"`
	Start    string `json:"start"`
	Leader   uint64 `json:"leader"`
	Replicas []struct {
		Node uint64 `json:"node"`
		Role string `json:"role"`
	} `json:"replicas"`
}

func (p placed) nodes() []uint64 {
	var nodes []uint64
	for _, r := range p.Replicas {
		nodes = append(nodes, r.Node)
	}
	return nodes
}

// ranges lists all ranges.
func (c *cluster) ranges() (all []placed) {
	c.T.Helper()
	r := c.Flotilla("ranges", "ls", "-o", "json")
	if r.Code != 0 {
		c.T.Fatalf("ranges ls: %s", r.Stderr)
	}
	for d := json.NewDecoder(strings.NewReader(r.Stdout)); ; {
		var one placed
		if err := d.Decode(&one); errors.Is(err, io.EOF) {
			return all
		} else if err != nil {
			c.T.Fatalf("ranges ls: %v\n%s", err, r.Stdout)
		}
		all = append(all, one)
	}
}

// process returns the node with the given node ID. Nodes may join in any order.
func (c *cluster) process(id uint64) *process {
	c.T.Helper()
	r := c.Flotilla("status", "-o", "json")
	var status struct {
		Nodes []struct {
			ID      uint64 `json:"id"`
			Address string `json:"address"`
		} `json:"nodes"`
	}
	if err := json.Unmarshal([]byte(r.Stdout), &status); err != nil {
		c.T.Fatalf("status: %v\n%s%s", err, r.Stdout, r.Stderr)
	}
	for _, n := range status.Nodes {
		for _, p := range c.Nodes {
			if n.ID == id && n.Address == p.Listen {
				return p
			}
		}
	}
	c.T.Fatalf("no node %d: %s", id, r.Stdout)
	return nil
}

// except returns the addresses of all other nodes.
func (c *cluster) except(gone ...*process) (addresses []string) {
	for _, p := range c.Nodes {
		if !slices.Contains(gone, p) {
			addresses = append(addresses, p.Listen)
		}
	}
	return addresses
}

// until polls the range list until the wrong function returns "". A non-empty result describes what
// is still wrong.
func (c *cluster) until(limit time.Duration, wrong func([]placed) string) {
	c.T.Helper()
	for end := time.Now().Add(limit); ; time.Sleep(300 * time.Millisecond) {
		why := wrong(c.ranges())
		if why == "" {
			return
		}
		if time.Now().After(end) {
			c.T.Fatalf("after %v: %s\n%s", limit, why, c.Flotilla("placement", "ops").Stdout)
		}
	}
}

// replicated returns a check that every range has the given number of voters and no other replicas.
func replicated(copies int) func([]placed) string {
	return func(all []placed) string {
		for _, r := range all {
			if len(r.Replicas) != copies || r.Leader == 0 {
				return fmt.Sprintf("range %d: %+v", r.ID, r)
			}
			for _, p := range r.Replicas {
				if p.Role != "voter" {
					return fmt.Sprintf("range %d: %+v", r.ID, r)
				}
			}
		}
		return ""
	}
}

// With five nodes in three zones, no zone holds a majority of any range. When one zone fails, every
// range stays writable and no acknowledged write is lost.
func TestNoZoneHoldsAMajorityAndOneZoneMayDie(t *testing.T) {
	long(t)
	places := []string{"a", "a", "b", "b", "c"}
	c := newCluster(t, 5)
	for i, p := range c.Nodes {
		p.Flags = append(p.Flags, "--locality", "region=r,zone="+places[i])
	}
	c.StartAll()
	zones := map[uint64]string{}
	for id := uint64(1); id <= 5; id++ {
		zones[id] = places[slices.Index(c.Nodes, c.process(id))]
	}
	c.presplit(24, "--key-prefix", "w")
	c.until(150*time.Second, func(all []placed) string {
		if why := replicated(3)(all); why != "" {
			return why
		}
		for _, r := range all {
			var of []string
			for _, n := range r.nodes() {
				of = append(of, zones[n])
			}
			slices.Sort(of)
			if len(slices.Compact(of)) != 3 {
				return fmt.Sprintf("range %d is on %v, with two replicas in one zone", r.ID, r.nodes())
			}
		}
		return ""
	})
	cl := c.Open()
	w := startWriters(c, cl, 8)
	w.awaitProgress(t, 200, 30*time.Second)
	for _, p := range c.Nodes[:2] {
		p.Kill()
	}
	began := time.Now()
	w.awaitProgress(t, 200, 30*time.Second)
	t.Logf("200 writes within %v of the loss of a zone", time.Since(began))
	for key := range 24 { // every range accepts writes
		k := fmt.Appendf(nil, "w%d/after", key)
		ctx, cancel := context.WithTimeout(t.Context(), 20*time.Second)
		if _, err := cl.Put(ctx, k, []byte("x")); err != nil {
			t.Errorf("put %s after the loss: %v", k, err)
		}
		cancel()
	}
	if n := w.fails.Load(); n != 0 {
		t.Errorf("%d writes failed", n)
	}
	w.verify(t, c.Open(c.except(c.Nodes[:2]...)...))
}

// A range with five replicas survives the loss of two. With three down it serves no writes and,
// once the lease has expired, no reads, and the error explains why. When they return, every
// acknowledged write is there.
func TestFiveReplicasSurviveTwoFailuresButNotThree(t *testing.T) {
	long(t)
	c := startCluster(t, 5, "--replication", "5")
	c.until(90*time.Second, replicated(5))
	cl := c.Open()
	w := startWriters(c, cl, 4)
	w.awaitProgress(t, 50, 30*time.Second)
	c.Nodes[3].Signal(syscall.SIGSTOP)
	c.Nodes[4].Signal(syscall.SIGSTOP)
	w.awaitProgress(t, 100, 30*time.Second)
	c.Nodes[2].Kill()
	time.Sleep(2 * time.Second) // let leases expire and elections time out
	for what, call := range map[string]func(context.Context) error{
		"put": func(ctx context.Context) error {
			_, err := cl.Put(ctx, []byte("w/none"), []byte("x"))
			return err
		},
		"get": func(ctx context.Context) error {
			_, err := cl.Get(ctx, []byte("w0/000000"))
			return err
		},
	} {
		var err error
		for range 5 { // a write that the leader accepted before it lost its quorum may still commit
			ctx, cancel := context.WithTimeout(t.Context(), 3*time.Second)
			err = call(ctx)
			cancel()
			if !errors.Is(err, client.ErrUnknownOutcome) {
				break
			}
		}
		if !errors.Is(err, client.ErrUnavailable) {
			t.Errorf("%s without a majority: %v", what, err)
		}
		t.Logf("%s: %v", what, err)
	}
	c.Nodes[3].Signal(syscall.SIGCONT)
	c.Nodes[4].Signal(syscall.SIGCONT)
	c.Nodes[2].Start()
	c.AwaitHealthy(60 * time.Second)
	w.awaitProgress(t, 50, 30*time.Second)
	w.verify(t, c.Open())
}

// A node that is decommissioned under load ends up empty and removed from the cluster, and no
// operation fails.
func TestANodeIsDecommissionedUnderLoad(t *testing.T) {
	long(t)
	c := startCluster(t, 4)
	c.presplit(12, "--key-prefix", "w")
	c.until(60*time.Second, replicated(3))
	cl := c.Open()
	w := startBackgroundWriters(c, cl, 8)
	w.awaitProgress(t, 100, 30*time.Second)
	out := c.process(2)
	if r := c.Flotilla("nodes", "decommission", "n2"); r.Code != 0 {
		t.Fatalf("decommission (exit %d): %s%s", r.Code, r.Stdout, r.Stderr)
	}
	c.until(30*time.Second, func(all []placed) string {
		for _, r := range all {
			if slices.Contains(r.nodes(), 2) {
				return fmt.Sprintf("range %d still has a replica on n2: %v", r.ID, r.nodes())
			}
		}
		return replicated(3)(all)
	})
	w.awaitProgress(t, 100, 30*time.Second)
	if err := out.Cmd.Wait(); err != nil { // the node learns that it is decommissioned and exits
		t.Errorf("the decommissioned node: %v", err)
	}
	out.Cmd = nil
	c.Nodes = slices.DeleteFunc(c.Nodes, func(p *process) bool { return p == out })
	c.AwaitHealthy(30 * time.Second) // the cluster is healthy without it
	if n := w.fails.Load(); n != 0 {
		t.Errorf("%d writes failed", n)
	}
	w.verify(t, c.Open())
}

// All load goes to one range. Its leader repeatedly splits it at the key that halves the load, and
// placement spreads the leaders.
func TestAHotRangeIsSplitAndSpread(t *testing.T) {
	long(t)
	c := startCluster(t, 3, "--load-split-ops", "150")
	cl := c.Open()
	w := startWriters(c, cl, 32)
	c.until(90*time.Second, func(all []placed) string {
		leaders := map[uint64]int{}
		for _, r := range all {
			if !r.System {
				leaders[r.Leader]++
			}
		}
		if len(leaders) < 3 {
			return fmt.Sprintf("%d ranges, led by %v", len(all), leaders)
		}
		return ""
	})
	w.awaitProgress(t, 100, 30*time.Second)
	if n := w.fails.Load(); n != 0 {
		t.Errorf("%d writes failed", n)
	}
	w.verify(t, cl)
}

// Unsafe commands are rejected with a reason and change nothing.
func TestPlacementRejectsUnsafeCommands(t *testing.T) {
	quick(t)
	c := startCluster(t, 3)
	for _, key := range []string{"f", "p"} {
		if r := c.Flotilla("ranges", "split", "--at", key); r.Code != 0 {
			t.Fatalf("split: %s", r.Stderr)
		}
	}
	c.until(60*time.Second, func(all []placed) string {
		if len(all) != 4 {
			return fmt.Sprintf("%d ranges are known", len(all))
		}
		return replicated(3)(all)
	})
	before := c.ranges()
	last := fmt.Sprint(before[len(before)-1].ID)
	user := fmt.Sprint(before[1].ID)
	for _, try := range []struct {
		input string
		args  []string
		words string
	}{
		{"", []string{"nodes", "drain", "n9"}, "n9"},
		{"", []string{"nodes", "decommission", "n2", "--no-wait"}, "3"},
		{"", []string{"ranges", "merge", last}, "right"},
		{"", []string{"ranges", "merge", "1"}, "never merged"},
		{"", []string{"ranges", "relocate", user, "n1", "n1", "n2"}, "twice"},
		{"", []string{"ranges", "relocate", user, "n1", "n2", "n9"}, "n9"},
		{"", []string{"ranges", "relocate", "4000", "n1", "n2", "n3"}, "4000"},
		{`{"rules":[{"name":"default","prefix":"","replicas":4}]}`, []string{"placement", "rules", "set", "-"}, "replicas"},
		{`{"rules":[{"name":"default","prefix":"","replicas":5}]}`, []string{"placement", "rules", "set", "-"}, "5"},
		{
			`{"rules":[{"name":"default","prefix":"","replicas":3,"require":["zone=a"],"forbid":["zone=a"]}]}`,
			[]string{"placement", "rules", "set", "-"}, "zone=a",
		},
		{`{"rules":`, []string{"placement", "rules", "set", "-"}, "malformed"},
	} {
		r := c.FlotillaInput(try.input, try.args...)
		if r.Code == 0 || !strings.Contains(r.Stderr+r.Stdout, try.words) {
			t.Errorf("%v: exit %d, want an error containing %q:\n%s%s", try.args, r.Code, try.words,
				r.Stdout, r.Stderr)
		}
	}
	for i, r := range c.ranges() {
		if i >= len(before) || r.ID != before[i].ID || !slices.Equal(r.nodes(), before[i].nodes()) {
			t.Errorf("range %d changed: %+v", r.ID, r)
		}
	}
}

func TestATransferWaitsForAnEarlierOne(t *testing.T) {
	long(t)
	c := startCluster(t, 3)
	c.wantCode(0, "placement", "pause")
	for _, n := range []string{"n2", "n3", "n1"} {
		c.eventually("ranges", "transfer", "r2", n) // every node may receive leaders
	}
	for range 3 {
		c.wantCode(0, "ranges", "transfer", "r2", "n2", "--no-wait")
		c.wantCode(0, "ranges", "transfer", "r2", "n3")
	}
}
