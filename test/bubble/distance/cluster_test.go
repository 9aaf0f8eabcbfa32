package distance

import (
	"bytes"
	"context"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/cmd/clitest"
	"github.com/flotilla-kv/flotilla/ops"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/apipb"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/server"
	"github.com/flotilla-kv/flotilla/test/bubble"
	"github.com/flotilla-kv/flotilla/test/wait"
)

// The round-trip times of a long link and of a short one.
const roundTrip, shortTrip = 100 * time.Millisecond, 100 * time.Microsecond

// memTableBytes holds a whole import, which takes almost no fake time over short links. It could
// otherwise fill all memtables while a paced flush sleeps. Pebble's stalled writer then holds a
// mutex, which stops the fake clock, so the flush would never resume.
const memTableBytes = 32 << 20

type layout string

const near, regions, farClient layout = "near", "regions", "client"

// cluster is three nodes in a layout, with clients on the host w.Clients.
type cluster struct {
	t    *testing.T
	ctx  context.Context
	w    *bubble.World
	site *bubble.Site
	// db is a Go client that is connected to all nodes, and api and batches use the public API of
	// node 1. site.Client is close to all nodes, for preparations.
	db      *client.Client
	api     apipb.KVClient
	batches apipb.BatchKVClient

	layout   layout
	doing    string
	prefixes int
	split    map[int]bool // the sizes for which wide has created ranges
}

func newCluster(t *testing.T, w *bubble.World, l layout) *cluster {
	c := &cluster{t: t, ctx: t.Context(), w: w, layout: l, doing: "set-up", split: map[int]bool{}}
	c.site = w.Site("a", 3, func(cfg *server.Config) {
		cfg.SupportDuration, cfg.MemTableBytes = time.Second, memTableBytes
	})
	c.nearby(func() {
		pause := &adminpb.PauseRequest{Paused: true}
		_, err := ops.Call(c.ctx, c.site.Client(), adminpb.AdminClient.Pause, pause)
		c.must(err)
		c.lead(2, "")
	})
	conn := w.Clients.GRPC(c.site.IPs()[0] + bubble.APIPort)
	c.api, c.batches = apipb.NewKVClient(conn), apipb.NewBatchKVClient(conn)
	c.db = w.Clients.Open(c.site.IPs()...)
	key := []byte(c.prefix())
	_, err := c.db.PutWith(c.ctx, key, nil, client.TTL(time.Hour)) // the first TTL finalizes the upgrade
	c.must(err)
	_, err = c.api.Read(c.ctx, &apipb.ReadRequest{Keys: [][]byte{key}})
	c.must(err)
	return c
}

func (c *cluster) must(err error) {
	c.t.Helper()
	if err != nil {
		c.t.Fatalf("%s: %v", c.doing, err)
	}
}

// equal fails the test unless the values are printed alike.
func (c *cluster) equal(what string, got, want any) {
	c.t.Helper()
	if fmt.Sprint(got) != fmt.Sprint(want) {
		c.t.Fatalf("%s: %s is %v, want %v", c.doing, what, got, want)
	}
}

func (c *cluster) arrange(l layout) {
	c.w.Separate(shortTrip, c.site, c.site, c.w.Clients)
	nodes := c.site.Nodes
	switch l {
	case near:
	case regions:
		for i, node := range nodes {
			for _, earlier := range nodes[:i] {
				c.w.Separate(roundTrip, node, earlier, c.w.Clients)
			}
		}
	case farClient:
		c.w.Separate(roundTrip, c.w.Clients, c.site)
	}
}

// nearby runs a long preparation over short links, because fake time costs CPU time too.
func (c *cluster) nearby(prepare func()) {
	c.arrange(near)
	prepare()
	c.arrange(c.layout)
	time.Sleep(3 * time.Second) // for range reports, and for the estimates of round-trip times
}

// prefix returns a new prefix, in a range that node 2 leads.
func (c *cluster) prefix() string {
	c.prefixes++
	return fmt.Sprintf("p%03d/", c.prefixes)
}

// wide returns a prefix with n ranges, and a key in each, which it sets to "1". All calls with the
// same n share the prefix, so an operation must delete any other keys that it writes there.
func (c *cluster) wide(n int) (prefix string, keys [][]byte) {
	c.t.Helper()
	prefix = fmt.Sprintf("wide%04d/", n)
	var puts []client.Op
	for i := range n {
		keys = append(keys, fmt.Appendf(nil, "%s%04d/k", prefix, i))
		puts = append(puts, client.PutOp(keys[i], []byte("1")))
	}
	if !c.split[n] {
		c.split[n] = true
		c.nearby(func() {
			c.splitAt(prefix[:len(prefix)-1] + "0")
			for i := range n {
				c.splitAt(fmt.Sprintf("%s%04d", prefix, i))
			}
			c.awaitListed(fmt.Sprintf("%s%04d", prefix, n-1))
			c.lead(0, prefix)
		})
	}
	for _, result := range c.site.Client().Batch(c.ctx, puts) {
		c.must(result.Err)
	}
	return prefix, keys
}

func (c *cluster) splitAt(key string) {
	c.t.Helper()
	wait.NoError(c.t, "a split at "+key, func() error {
		_, err := ops.Call(c.ctx, c.site.Client(), adminpb.AdminClient.SplitRange,
			&adminpb.SplitRangeRequest{Key: kv.UserKey(nil, []byte(key))})
		return err
	})
}

// ranges returns the driver's list, unless it has gaps.
func (c *cluster) ranges() ([]*adminpb.RangeInfo, error) {
	request := &adminpb.ListRangesRequest{}
	all, gaps, err := ops.ListRanges(c.ctx, request, func() (*adminpb.ListRangesReply, error) {
		return ops.Call(c.ctx, c.site.Client(), adminpb.AdminClient.ListRanges, request)
	})
	if err != nil || len(gaps) > 0 {
		return nil, fmt.Errorf("gaps %v: %w", gaps, err)
	}
	return all, nil
}

// awaitListed waits until the driver knows of a split. Until then, lead would miss the new ranges.
func (c *cluster) awaitListed(key string) {
	c.t.Helper()
	wait.For(c.t, "the range at "+key+" to be listed", func() bool {
		all, _ := c.ranges()
		return slices.ContainsFunc(all, func(r *adminpb.RangeInfo) bool {
			return bytes.Equal(r.GetDescriptor_().GetStart(), kv.UserKey(nil, []byte(key)))
		})
	})
}

// lead gives a node the ranges that start with a prefix, or all ranges if it is empty. With node 0,
// the nodes take turns. Call it inside nearby.
func (c *cluster) lead(node uint64, prefix string) {
	c.t.Helper()
	wait.NoError(c.t, "the leaders of "+prefix, func() error {
		all, err := c.ranges()
		if err != nil {
			return err
		}
		for i, r := range all {
			d, to := r.GetDescriptor_(), node
			if node == 0 {
				to = uint64(i%3 + 1)
			}
			chosen := prefix == "" || bytes.HasPrefix(d.GetStart(), kv.UserKey(nil, []byte(prefix)))
			if !chosen || r.GetLeaderNode() == to {
				continue
			}
			if _, err := ops.Call(c.ctx, c.site.Client(), adminpb.AdminClient.TransferLeader,
				&adminpb.TransferLeaderRequest{RangeId: d.GetRangeId(), ToNode: to}); err != nil {
				return err
			}
		}
		return nil
	})
}

// flotilla runs a command that must succeed, from connecting to exiting, and returns its output.
func (c *cluster) flotilla(stdin string, args ...string) string {
	c.t.Helper()
	var stdout, stderr bytes.Buffer
	endpoints := strings.Join(c.site.IPs(), bubble.NativePort+",") + bubble.NativePort
	code := clitest.Command{
		Args:  append([]string{"--endpoints", endpoints}, args...),
		Stdin: strings.NewReader(stdin), Stdout: &stdout, Stderr: &stderr, Dial: c.w.Clients.Dial,
	}.Run(c.ctx)
	if code != 0 {
		c.t.Fatalf("%s: flotilla %v exited with %d:\n%s%s", c.doing, args, code, &stdout, &stderr)
	}
	return stdout.String()
}
