package procedures

import (
	"context"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"net/http"
	"net/netip"
	"os"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/internal/version"
	"github.com/flotilla-kv/flotilla/ops"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/server"
	"github.com/flotilla-kv/flotilla/test/bubble"
)

const (
	trialRanges, trialKeys, trialValue = 8, 6, 14 << 10
	trialRangeBytes                    = trialKeys * trialValue
	shortWindow                        = 4 * time.Second
)

// outcome is what a procedure has cost, and what it has left.
type outcome struct {
	name    string
	copied  int // the bytes of snapshots
	misled  int // the elections that nodes have won which should not lead
	garbage int // old versions and tombstones
	ranges  int
	dormant int // before the procedure

	keepsGarbage bool // as intended
}

// trial is a cluster that runs all procedures with one limit on loaded replicas.
type trial struct {
	cluster
	flags  server.Config
	writes int
	sent   map[*bubble.Process]int // the bytes of snapshots, as last seen
	misled int
}

// With -v, the test prints its table.
func TestDormancyDoesNotChangeTheOutcomeOfAProcedure(t *testing.T) {
	var loaded, limited []outcome
	at(t, 0, func(w *world) { loaded = w.runTrial(-1) })
	at(t, 0, func(w *world) { limited = w.runTrial(2) })
	t.Logf("%-28s %15s %7s %7s %7s", "no limit / a limit of 2", "bytes copied", "misled", "garbage", "ranges")
	for i, got := range limited {
		want := loaded[i]
		t.Logf("%-28s %7d/%-7d %3d/%-3d %3d/%-3d %3d/%-3d", got.name, want.copied, got.copied,
			want.misled, got.misled, want.garbage, got.garbage, want.ranges, got.ranges)
		// Balancing may stop a move earlier or later.
		slack := min(want.copied, 2*trialRangeBytes)
		if got.copied > want.copied+slack || got.misled+want.misled > 0 ||
			got.garbage != want.garbage || got.garbage > 0 != got.keepsGarbage || got.ranges != want.ranges {
			t.Errorf("%s: the outcome differs", got.name)
		}
		if want.dormant > 0 || got.dormant < trialRanges-2 {
			t.Errorf("%s: %d and %d ranges were dormant before", got.name, want.dormant, got.dormant)
		}
	}
}

func (w *world) runTrial(limit int) (outcomes []outcome) {
	x := w.newTrial(limit)
	for _, p := range []struct {
		name    string
		run     func()
		garbage bool // some must remain
	}{
		{"drain", x.drainAndWrite, false},
		{"restart, missing writes", x.missWrites, false},
		{"upgrade and finalize", func() { x.flags.Newest = nextVersion; x.upgrade() }, false},
		{"prefer leaders", x.preferLeaders, false},
		{"lose the preferred node", x.losePreferred, false},
		{"add a node", x.addNode, false},
		{"decommission", x.decommission, false},
		{"one replica, then three", func() { x.setReplicas(1); x.setReplicas(3) }, false},
		{"delete", func() { x.deleteAll(0) }, true},
		{"lower GC window, range size", x.lowerFlags, false},
		{"expire", x.expire, false},
		{"back up, then delete", x.backUpAndDelete, true},
		{"back up again", func() { x.StartAgent(); x.AwaitBackup() }, false},
	} {
		before, copied := x.survey(), x.copied()
		x.misled = 0
		p.run()
		x.awaitHealth()
		x.settle()
		o := x.survey()
		o.name, o.copied, o.misled, o.dormant = p.name, x.copied()-copied, x.misled, before.dormant
		o.keepsGarbage = p.garbage
		outcomes = append(outcomes, o)
	}
	return outcomes
}

func (w *world) newTrial(limit int) *trial {
	x := &trial{sent: map[*bubble.Process]int{}}
	x.flags = server.Config{Newest: version.Newest, GCWindow: 24 * time.Hour, RangeSize: 1 << 20}
	site := w.Site("a", 3, func(cfg *server.Config) {
		cfg.Newest, cfg.GCWindow, cfg.RangeSize = x.flags.Newest, x.flags.GCWindow, x.flags.RangeSize
		cfg.MaxLoadedReplicas, cfg.MergeBelow = limit, 0
		cfg.SupportDuration, cfg.SupportInterval = 1500*ms, 500*ms // it saves CPU time
		cfg.Locality = []string{fmt.Sprint("host=h", netip.MustParseAddrPort(cfg.Listen).Addr().As4()[3])}
	})
	x.cluster = cluster{w, site}
	x.spread()
	random, value := rand.NewChaCha8([32]byte{}), make([]byte, trialValue)
	for r := range trialRanges {
		x.run("ranges", "split", "--at", fmt.Sprint(prefix, r))
		for k := range trialKeys {
			_, _ = random.Read(value)
			_, err := x.Client().Put(w.t.Context(), fmt.Append(nil, prefix, r, "/", k), value)
			w.must(err)
		}
	}
	x.awaitHealth()
	x.settle()
	return x
}

// settle lets idle ranges sleep, and collect their garbage if the window is short.
func (x *trial) settle() {
	if time.Sleep(6 * time.Second); x.flags.GCWindow == shortWindow {
		time.Sleep(3 * shortWindow)
	}
}

// write puts a new key into each range, through a client that remembers the last leaders. The given
// nodes must win no election.
func (x *trial) write(followers []*bubble.Node, opts ...client.CompareOption) {
	won := func() (sum int) {
		for _, n := range followers {
			sum += x.metric(n, "flotilla_elections_won_total")
		}
		return sum
	}
	before := won()
	x.writes++
	for r := range trialRanges {
		ctx, cancel := context.WithTimeout(x.t.Context(), 10*time.Second)
		_, err := x.Client().PutWith(ctx, fmt.Append(nil, prefix, r, "/w", x.writes), nil, opts...)
		cancel()
		x.must(err)
	}
	x.misled += won() - before
}

func (x *trial) drainAndWrite() {
	x.run("nodes", "drain", "n1") // the first leader of all ranges
	time.Sleep(2 * time.Second)
	x.write(x.Nodes[:1])
	x.run("nodes", "undrain", "n1")
}

func (x *trial) stop(n *bubble.Node) {
	x.copied()
	x.must(n.Stop())
}

func (x *trial) missWrites() {
	n := x.Nodes[2]
	x.stop(n)
	x.write(nil)
	x.settle()
	n.Restart()
}

func (x *trial) lowerFlags() {
	x.flags.GCWindow, x.flags.RangeSize = shortWindow, 64<<10
	for _, n := range x.Nodes {
		x.stop(n)
		n.Restart()
		x.awaitHealth()
	}
}

// setRule replaces the rule for the test's keys.
func (x *trial) setRule(fields string) {
	current := regexp.MustCompile(`"version": ?"?(\d+)`).
		FindStringSubmatch(x.run("placement", "rules", "get", "-o", "json") + `"version":0`)
	file := filepath.Join(x.t.TempDir(), "rules.json")
	x.must(os.WriteFile(file, fmt.Appendf(nil, `{"version": %s, "rules": [
		{"name": "default", "prefix": "", "replicas": 3}, {"name": "app", "prefix": %q, %s}]}`,
		current[1], prefix, fields), 0o600))
	x.run("placement", "rules", "set", file, "--yes")
}

func (x *trial) preferLeaders() {
	x.setRule(`"replicas": 3, "leaders": ["host=h3"]`)
	time.Sleep(15 * time.Second)
	x.write(x.Nodes[:2])
}

func (x *trial) losePreferred() {
	x.copied()
	x.Nodes[2].Kill()
	x.write(nil)
	x.Nodes[2].Start()
	x.setRule(`"replicas": 3`)
}

func (x *trial) addNode() {
	n := x.AddNode()
	x.spread()
	n.Start()
	time.Sleep(40 * time.Second)
}

func (x *trial) decommission() {
	x.run("nodes", "drain", "n2") // so it sends no snapshot just before it exits
	x.run("nodes", "decommission", "n2")
	x.Remove(x.Nodes[1])
}

func (x *trial) setReplicas(count int) {
	x.setRule(fmt.Sprint(`"replicas": `, count))
	for range 120 {
		done := true
		for _, r := range x.list() {
			done = done && len(r.GetDescriptor_().GetReplicas()) == count
		}
		if done {
			return
		}
		time.Sleep(time.Second)
	}
	x.t.Fatalf("not all ranges have %d replicas:\n%s", count, x.output("ranges", "ls"))
}

func (x *trial) deleteAll(k int) {
	for r := range trialRanges {
		_, err := x.Client().Delete(x.t.Context(), fmt.Append(nil, prefix, r, "/", k))
		x.must(err)
	}
}

func (x *trial) expire() {
	const ttl = 3 * shortWindow // the ranges sleep before that
	x.write(nil, client.TTL(ttl))
	time.Sleep(ttl)
}

func (x *trial) backUpAndDelete() {
	agent := x.StartAgent()
	x.AwaitBackup()
	agent.Kill()
	x.deleteAll(1)
}

// list returns the ranges with the test's keys.
func (x *trial) list() []*adminpb.RangeInfo {
	start := kv.UserKey(nil, []byte(prefix+"0"))
	r, err := ops.Call(x.t.Context(), x.Client(), adminpb.AdminClient.ListRanges,
		&adminpb.ListRangesRequest{Start: start, End: kv.UserKey(nil, []byte(prefix+"9"))})
	x.must(err)
	return r.GetRanges()
}

func (x *trial) survey() (o outcome) {
	for _, r := range x.list() {
		// A replica's statistics are exact. A leader does not report small changes to the driver.
		shown, err := ops.Call(x.t.Context(), x.Client(), adminpb.AdminClient.ShowRange,
			&adminpb.ShowRangeRequest{RangeId: r.GetDescriptor_().GetRangeId()})
		x.must(err)
		stats := shown.GetRange().GetStats()
		o.ranges++
		o.garbage += int(stats.GetVersions() - stats.GetKeys() + stats.GetExpiring())
		if r.GetDormant() {
			o.dormant++
		}
	}
	return o
}

// copied returns the bytes of all snapshots so far. It must also be called before a node stops.
func (x *trial) copied() (sum int) {
	for _, n := range x.Nodes {
		if n.Running() {
			x.sent[n.Process] = max(x.sent[n.Process], x.metric(n, "flotilla_snapshot_sent_bytes_total"))
		}
	}
	for _, bytes := range x.sent {
		sum += bytes
	}
	return sum
}

func (x *trial) metric(n *bubble.Node, name string) int {
	dial := func(ctx context.Context, _, addr string) (net.Conn, error) { return x.Tools.Dial(ctx, addr) }
	web := http.Client{Transport: &http.Transport{DialContext: dial, DisableKeepAlives: true}}
	resp, err := web.Get("http://" + n.IP() + bubble.HTTPPort + "/metrics")
	x.must(err)
	defer resp.Body.Close()
	text, err := io.ReadAll(resp.Body)
	x.must(err)
	_, rest, _ := strings.Cut(string(text), "\n"+name+" ")
	line, _, _ := strings.Cut(rest, "\n")
	value, err := strconv.ParseFloat(line, 64)
	x.must(err)
	return int(value)
}
