package process

import (
	"flag"
	"fmt"
	"os"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"
)

var (
	copysetNodes  = flag.Int("copysets.nodes", 11, "nodes of TestALargeClusterLimitsItsPeers")
	copysetRanges = flag.Int("copysets.ranges", 40, "ranges of TestALargeClusterLimitsItsPeers")
	copysetIdle   = flag.Duration("copysets.idle", 0, "how long to wait, and then to count an idle cluster's packets")
)

// packetsSent returns the number of TCP segments and UDP datagrams that this machine has sent.
func packetsSent(t *testing.T) (sum int) {
	snmp, err := os.ReadFile("/proc/net/snmp")
	if err != nil {
		t.Fatal(err)
	}
	for table := range slices.Chunk(strings.Split(strings.TrimSpace(string(snmp)), "\n"), 2) {
		for i, name := range strings.Fields(table[0]) {
			if name == "OutSegs" || name == "OutDatagrams" {
				n, _ := strconv.Atoi(strings.Fields(table[1])[i])
				sum += n
			}
		}
	}
	return sum
}

// withFewPeers returns a check that every node has replicas, and at most limit peers.
func withFewPeers(nodes, limit int) func([]placed) string {
	return func(all []placed) string {
		peers := map[uint64]map[uint64]bool{}
		for _, r := range all {
			for _, a := range r.nodes() {
				if peers[a] == nil {
					peers[a] = map[uint64]bool{}
				}
				for _, b := range r.nodes() {
					if peers[a][b] = true; len(peers[a]) > limit+1 {
						return fmt.Sprintf("n%d has more than %d peers", a, limit)
					}
				}
			}
		}
		if len(peers) < nodes {
			return fmt.Sprintf("%d of %d nodes have replicas", len(peers), nodes)
		}
		return replicated(3)(all)
	}
}

// Real nodes settle on copysets, and stay strictly serializable while nodes are killed. The log has
// the figures of docs/reference/scale.md.
func TestALargeClusterLimitsItsPeers(t *testing.T) {
	long(t)
	c := startCluster(t, *copysetNodes, "--max-peers=8", "--cache-size=8MiB")
	if r := c.Run("", "flotilla-loadtest", "presplit", "--ranges", fmt.Sprint(*copysetRanges),
		"--endpoints", c.Nodes[0].Listen); r.Code != 0 {
		t.Fatalf("presplit: %s", r.Stderr)
	}
	began := time.Now()
	c.until(20*time.Minute, func(all []placed) string {
		if ops := c.Flotilla("placement", "ops", "-o", "json"); strings.Contains(ops.Stdout, "kind") {
			return "operators are running"
		}
		return withFewPeers(len(c.Nodes), 8)(all)
	})
	t.Logf("settled after %v", time.Since(began).Round(time.Second))
	if d := *copysetIdle; d > 0 {
		time.Sleep(d) // unused streams close after a minute
		packets, nodes := packetsSent(t), float64(len(c.Nodes))
		cpu, _ := c.Usage()
		time.Sleep(d / 4)
		then, _ := c.Usage()
		t.Logf("an idle node sends %.0f packets a second, and uses %.1f%% of a core",
			float64(packetsSent(t)-packets)/nodes/(d/4).Seconds(), 100*float64(then-cpu)/nodes/float64(d/4))
	}
	cl := c.Open()
	leader := c.process(slices.MaxFunc(c.ranges(),
		func(a, b placed) int { return strings.Compare(a.Start, b.Start) }).Leader)
	t.Logf("a failover stalled writes for %v", longestStall(t, cl, leader.Kill))
	leader.Start()
	c.AwaitHealthy(2 * time.Minute)

	verified, duration := make(chan result, 1), "15s"
	if *sample {
		duration = "6s"
	}
	go func() {
		verified <- c.Run("", "flotilla-loadtest", "verify", "--duration", duration, "--clients", "8",
			"--endpoints", strings.Join(c.Endpoints(), ","))
	}()
	for i := 0; len(verified) == 0; i++ {
		victim := c.Nodes[i%len(c.Nodes)]
		time.Sleep(2 * time.Second)
		victim.Kill()
		time.Sleep(time.Second)
		victim.Start()
		c.AwaitHealthy(2 * time.Minute)
	}
	if r := <-verified; r.Code != 0 {
		t.Errorf("verify: %s%s", r.Stdout, r.Stderr)
	}
}
