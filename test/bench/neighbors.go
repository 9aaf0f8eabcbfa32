package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"net/http"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/internal/certs"
	"github.com/flotilla-kv/flotilla/internal/ctxtime"
	"github.com/flotilla-kv/flotilla/test/wait"
)

const (
	busyUser, quietUser = "ads", "pay"
	// scannedRecords is the size of what a neighbor scans, and largeValue that of its large values.
	scannedRecords, largeValue = 50_000, 1 << 20
	// Only with a limit of verifiedRows does a list verify a snapshot of its whole span.
	defaultRows, verifiedRows = 1000, 10_000
	// neighborWarmup lets the nodes' rates cover the neighbor, so that top can name it.
	neighborWarmup = 2 * time.Second
	// ballastBytes makes this process collect garbage about equally often with both builds. Small
	// pages leave it little live heap, and its collections would then limit the rate of the scans.
	ballastBytes = 256 << 20
	// A slow reader pauses after each part of its value, and so needs slowReadTime for all of it.
	slowReadBytes, slowReadPause = 16 << 10, 250 * time.Millisecond
	slowReadTime                 = largeValue / slowReadBytes * slowReadPause
)

// sharedCluster has a busy user and a quiet one.
type sharedCluster struct {
	*store
	busy, quiet *client.Client
	web         *http.Client // the busy user's
	api         []string
	// pendingRows counts the rows of scans in progress. Concurrent scans end together, so their
	// number alone would round the rate down to a multiple of the callers.
	pendingRows atomic.Int64
	// pendingBytes does the same for slow reads.
	pendingBytes atomic.Int64
}

// neighbor is a busy user's load: so many callers, each of which repeats a step.
type neighbor struct {
	name    string
	callers int
	step    func(c *sharedCluster, ctx context.Context, caller int) error
	// ramp is the time over which the callers start, before the warm-up.
	ramp time.Duration
}

func scanningNeighbors() []neighbor {
	return []neighbor{
		{"1 scan", 1, (*sharedCluster).scan, 0},
		{"32 scans", 32, (*sharedCluster).scan, 0},
		{"1 scan over HTTP", 1, listUpTo(verifiedRows), 0},
		{"32 scans over HTTP", 32, listUpTo(verifiedRows), 0},
		{"1 scan of 1,000 rows over HTTP", 1, listUpTo(defaultRows), 0},
		{"32 scans of 1,000 rows over HTTP", 32, listUpTo(defaultRows), 0},
	}
}

func allNeighbors() []neighbor {
	return slices.Concat([]neighbor{{"none", 0, nil, 0}}, scanningNeighbors(), []neighbor{
		{"16 writers of 1 MiB", 16, (*sharedCluster).putLarge, 0},
		{"5,000 watches of a key with 10 puts a second", 5001, (*sharedCluster).watchOrPut, 0},
		{"64 slow readers of 1 MiB", 64, (*sharedCluster).readSlowly, 0},
		{"256 slow readers of 1 MiB", 256, (*sharedCluster).readSlowly, 0},
		{"256 slow readers of 1 MiB, staggered", 256, (*sharedCluster).readSlowly, slowReadTime},
		{"16 writers that fill a quota", 16, (*sharedCluster).fillQuota, 0},
	})
}

func (o *options) setNeighbors(list string) error {
	o.neighbors = split(list)
	for _, word := range o.neighbors {
		if len(withWord(allNeighbors(), word)) == 0 {
			return fmt.Errorf("no neighbor has %q in its name", word)
		}
	}
	return nil
}

// withWord returns the neighbors whose names contain one of the words, or all if there is no word.
func withWord(all []neighbor, words ...string) []neighbor {
	return slices.DeleteFunc(all, func(n neighbor) bool {
		named := func(word string) bool { return strings.Contains(n.name, word) }
		return len(words) > 0 && !slices.ContainsFunc(words, named)
	})
}

// neighbors measures a quiet user beside costly requests of another, and compares two builds.
func neighbors(b *bench, nodes int, nodeCores []int, all []neighbor) {
	if len(all) == 0 {
		return
	}
	other, name := b.otherBuild()
	// With threads to spare, the quiet user does not wait in this process's run queue.
	defer runtime.GOMAXPROCS(runtime.GOMAXPROCS(64))
	defer runtime.KeepAlive(make([]byte, ballastBytes))
	leaders := "One leads every range."
	if b.apart && nodes > 1 {
		leaders = "The two users have different leaders."
	}
	t := b.table(fmt.Sprintf("A quiet user sends %s gets and %[1]s puts a second beside a busy one. Nodes with TLS: %d, on %d of the cores. %s Each cell is this build / %s; %s.",
		count(b.rate), nodes, len(nodeCores), leaders, name, b.medians()),
		"neighbor", "its ops/s", "get p50 ms", "get p99 ms", "put p50 ms",
		"put p99 ms", "runs with errors", "`top` names it")
	ratios := b.table(b.ratiosCaption(name),
		"neighbor", "its ops/s", "get p50", "get p99", "put p50", "put p99")
	for row, r := range b.compareNeighbors([2]string{b.bin, other}, nodes, nodeCores, all) {
		n, gets, puts := all[row], r.gets, r.puts
		t.row(n.name, gets.mediansAndRanges(throughput), gets.mediansAndRanges(p50),
			gets.mediansAndRanges(p99), puts.mediansAndRanges(p50), puts.mediansAndRanges(p99),
			fmt.Sprintf("%d / %d", r.failed[0], r.failed[1]),
			fmt.Sprintf("%d / %d of %d", r.named[0], r.named[1], b.runs))
		rate := "" // without a neighbor there is no rate to divide
		if n.callers > 0 {
			rate = gets.ratioWithInterval(throughput)
		}
		ratios.row(n.name, rate, gets.ratioWithInterval(p50), gets.ratioWithInterval(p99),
			puts.ratioWithInterval(p50), puts.ratioWithInterval(p99))
	}
}

// neighborResults holds both builds' measurements beside one neighbor.
type neighborResults struct {
	gets, puts    comparison
	failed, named [2]int // runs with errors, and runs in which top names the neighbor
}

func (b *bench) compareNeighbors(
	builds [2]string, nodes int, cores []int, all []neighbor,
) (results []neighborResults) {
	for range all {
		gets, puts := comparison{{}, {}}, comparison{{}, {}}
		results = append(results, neighborResults{gets: gets, puts: puts})
	}
	var clusters [2]*sharedCluster
	start := func(i int) *store {
		c := b.startShared(builds[i], nodes, cores)
		clusters[i] = c
		c.mustRun("quota", "set", busyUser+"/full/", "16MiB")
		c.mustRun("placement", "pause") // after the quota, which needs it; see placeLeaders
		return c.store
	}
	b.alternate(len(all), start, func(row, i int) {
		r := &results[row]
		named, err := clusters[i].measureBeside(all[row], r.gets[i], r.puts[i])
		if err != nil {
			r.failed[i]++
			report := b.Logf
			if i == 0 {
				report = b.Errorf // now, so that this cluster's cleanup shows its logs
			}
			report("requests of the quiet user failed beside %s: %v", all[row].name, err)
		}
		if named {
			r.named[i]++
		}
	})
	return results
}

func (c *sharedCluster) mustRun(args ...string) {
	if r := c.Flotilla(args...); r.Code != 0 {
		c.b.Fatalf("flotilla %s: %s", strings.Join(args, " "), r.Stderr)
	}
}

func (b *bench) startShared(bin string, nodes int, cores []int) *sharedCluster {
	dir := filepath.Join(b.TempDir(), "certs")
	flags := []string{"--certs", dir}
	if nodes < clusterSize {
		flags = append(flags, "--replication", "1")
	}
	c := &sharedCluster{store: b.newFlotillaOf(nodes, bin, "flotilla", flags...).tolerateTurns()}
	c.api = c.addPorts("--api")
	c.Wrapper = []string{"env", "FLOTILLA_CERTS=" + dir, "FLOTILLA_USER=root"}
	for _, n := range c.Nodes {
		n.Wrapper = []string{"env", "GOMEMLIMIT=1GiB", "taskset", "-c", join(cores, ",")}
	}
	c.mustRun("cert", "create-ca")
	c.mustRun("cert", "node", "127.0.0.1")
	for _, user := range []string{"root", busyUser, quietUser} {
		c.mustRun("cert", "client", user)
	}
	c.launch()
	c.mustRun("access", "grant", "root", "admin", "--all")
	open := func(user string) *client.Client {
		c.mustRun("access", "grant", user, "read,write", user+"/")
		db, err := client.Open(b.ctx, c.Endpoints(), client.WithCertificate(dir, user))
		b.must(err)
		b.Cleanup(func() { _ = db.Close() })
		return db
	}
	c.busy, c.quiet = open(busyUser), open(quietUser)
	c.mustRun("ranges", "split", "--at", quietUser+"/")
	// Scans split their range by load, in each cluster at another time. That halves the rate of a
	// list, which must then verify its snapshot, so both builds begin with the split.
	c.mustRun("ranges", "split", "--at", string(scannedKey(scannedRecords/2)))
	c.web, c.adminWeb = b.openWeb(dir, busyUser), b.openWeb(dir, "root")
	ops := []client.Op{client.PutOp([]byte(busyUser+"/large"), randomValue(largeValue))}
	for i := range scannedRecords {
		ops = append(ops, client.PutOp(scannedKey(i), randomValue(b.valueSize)))
	}
	for part := range slices.Chunk(ops, 1000) {
		for _, r := range c.busy.Batch(b.ctx, part) {
			b.must(r.Err)
		}
	}
	_, err := c.quiet.Put(b.ctx, []byte(quietUser+"/read"), nil)
	b.must(err)
	return c
}

func scannedKey(i int) []byte { return fmt.Appendf(nil, "%s/rows/%06d", busyUser, i) }

// placeLeaders makes the first node lead every range, except that -apart gives the quiet user's to
// the second. Otherwise a placement by chance would dominate the results: the kernel shares a core
// between two nodes, and a node's scheduler between its tenants.
func (c *sharedCluster) placeLeaders() {
	wait.NoError(c.b, "the leader transfers", func() (pending error) {
		list := c.Flotilla("ranges", "ls", "-o", "json")
		if list.Code != 0 {
			return errors.New(list.Stderr)
		}
		for line := range strings.Lines(list.Stdout) {
			var r struct {
				ID, Leader int
				Start      string
			}
			c.b.must(json.Unmarshal([]byte(line), &r))
			leader := 1
			if c.b.apart && strings.Contains(r.Start, quietUser) {
				leader = min(2, len(c.Nodes))
			}
			if r.Leader != leader {
				moved := c.Flotilla("ranges", "transfer", fmt.Sprint("r", r.ID), fmt.Sprint("n", leader))
				pending = fmt.Errorf("n%d leads r%d: %s", r.Leader, r.ID, moved.Stderr)
			}
		}
		return pending
	})
}

// openWeb returns an HTTP/1.1 client with a user's certificate.
func (b *bench) openWeb(certsDir, user string) *http.Client {
	id, err := certs.LoadClient(certsDir, user)
	b.must(err)
	settings := id.Client()
	settings.NextProtos = nil
	transport := &http.Transport{TLSClientConfig: settings, MaxIdleConnsPerHost: 256}
	b.Cleanup(transport.CloseIdleConnections)
	return &http.Client{Transport: transport}
}

func randomValue(size int) []byte {
	value := make([]byte, size)
	_, _ = rand.NewChaCha8([32]byte{byte(rand.Uint32())}).Read(value) // never fails
	return value
}

// measureBeside runs the quiet user beside a neighbor, and reports whether top names that.
func (c *sharedCluster) measureBeside(n neighbor, gets, puts series) (named bool, _ error) {
	c.placeLeaders()
	c.awaitIdle()
	ctx, stop := context.WithCancel(c.b.ctx)
	var busy, quiet sync.WaitGroup
	defer busy.Wait()
	defer stop()
	var steps atomic.Int64
	progress := func() float64 {
		return float64(steps.Load()) + float64(c.pendingRows.Load())/scannedRecords +
			float64(c.pendingBytes.Load())/largeValue
	}
	for caller := range n.callers {
		_ = ctxtime.Sleep(ctx, n.ramp/time.Duration(n.callers)) // the caller then ends too
		busy.Go(func() {
			for ctx.Err() == nil {
				if n.step(c, ctx, caller) == nil {
					steps.Add(1)
				}
			}
		})
	}
	var errs [3]error
	run := func(i int, into series, request func(context.Context) error) {
		quiet.Go(func() {
			errs[i] = c.b.runQuiet([]quietTenant{func(ctx context.Context, _ bool) error {
				ctx, cancel := context.WithTimeout(ctx, 10*time.Second)
				defer cancel()
				return request(ctx)
			}}, neighborWarmup, into)
		})
	}
	run(0, gets, func(ctx context.Context) error {
		_, err := c.quiet.Get(ctx, []byte(quietUser+"/read"))
		return err
	})
	run(1, puts, func(ctx context.Context) error {
		_, err := c.quiet.Put(ctx, []byte(quietUser+"/written"), nil)
		return err
	})
	began, before := time.Now(), progress()
	defer c.profile(n.name, neighborWarmup, c.b.duration)()
	quiet.Wait()
	gets.add(throughput, (progress()-before)/time.Since(began).Seconds())
	for _, errs[2] = range c.quiet.WatchPrefix(c.b.ctx, []byte(quietUser+"/")) {
		break // the first batch shows that the watch is open
	}
	top := c.Flotilla("top", "--once", "-o", "json").Stdout
	named = strings.Contains(top, "user "+busyUser+" ") || strings.Contains(top, `prefix \"`+busyUser)
	return named, errors.Join(errs[:]...)
}

func (c *sharedCluster) scan(ctx context.Context, _ int) error {
	var rows int64
	defer func() { c.pendingRows.Add(-rows) }()
	for _, err := range c.busy.ScanPrefix(ctx, []byte(busyUser+"/rows/")) {
		if err != nil {
			return err
		}
		rows++
		c.pendingRows.Add(1)
	}
	return nil
}

func (c *sharedCluster) putLarge(ctx context.Context, _ int) error {
	_, err := c.busy.Put(ctx, fmt.Appendf(nil, "%s/large/%d", busyUser, rand.Uint32()), randomValue(largeValue))
	return err
}

func (c *sharedCluster) fillQuota(ctx context.Context, _ int) error {
	key := fmt.Appendf(nil, "%s/full/%d", busyUser, rand.Uint32())
	_, err := c.busy.Put(ctx, key, randomValue(largeValueSize))
	if errors.Is(err, client.ErrReadOnly) {
		return nil
	}
	return err
}

func (c *sharedCluster) watchOrPut(ctx context.Context, caller int) (err error) {
	key := []byte(busyUser + "/watched")
	if caller == 0 {
		if err = ctxtime.Sleep(ctx, 100*time.Millisecond); err == nil {
			_, err = c.busy.Put(ctx, key, nil)
		}
		return err
	}
	for _, err = range c.busy.WatchPrefix(ctx, key) {
		if err != nil {
			break
		}
	}
	return err
}

func (c *sharedCluster) get(ctx context.Context, caller int, path string) (*http.Response, error) {
	url := "https://" + c.api[caller%len(c.api)] + path
	request, err := http.NewRequestWithContext(ctx, http.MethodGet, url, nil)
	if err != nil {
		return nil, err
	}
	response, err := c.web.Do(request)
	if err == nil && response.StatusCode != http.StatusOK {
		return nil, errors.Join(errors.New(response.Status), response.Body.Close())
	}
	return response, err
}

// listUpTo returns a step that discards a page of at most 1 MiB. Unlike scan, it costs the load
// tool little, so it saturates nodes.
func listUpTo(rows int) func(*sharedCluster, context.Context, int) error {
	path := fmt.Sprintf("/v1/keys?limit=%d&prefix=%s/rows/", rows, busyUser)
	return func(c *sharedCluster, ctx context.Context, caller int) error {
		response, err := c.get(ctx, caller, path)
		if err != nil {
			return err
		}
		_, err = io.Copy(io.Discard, response.Body)
		return errors.Join(err, response.Body.Close())
	}
}

// readSlowly gets a large value over HTTP, at 64 KiB a second.
func (c *sharedCluster) readSlowly(ctx context.Context, caller int) error {
	response, err := c.get(ctx, caller, "/v1/keys/"+busyUser+"/large")
	if err != nil {
		return err
	}
	var received, n int64
	defer func() { c.pendingBytes.Add(-received) }()
	for err == nil {
		n, err = io.CopyN(io.Discard, response.Body, slowReadBytes)
		received += n
		c.pendingBytes.Add(n)
		_ = ctxtime.Sleep(ctx, slowReadPause) // the next read fails too
	}
	if errors.Is(err, io.EOF) {
		err = nil
	}
	return errors.Join(err, response.Body.Close())
}
