package browser

import (
	"bufio"
	"flag"
	"fmt"
	"math"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/test/testcluster"
)

var (
	scale     = flag.Int("scale", 10, "ranges in TestPageLoadTimes, with 1,000 keys each and a keyspace for every ten")
	pageLoads = flag.Int("loads", 1, "how often TestPageLoadTimes loads each page")
)

const keysPerRange, rangesPerKeyspace = 1000, 10

// recordLoadTime notes the milliseconds from the navigation until a page has all of its data.
const recordLoadTime = `window.loaded = new Promise((resolve) => new MutationObserver(() => {
	if (document.querySelector('main .card') && !document.querySelector('main .loading, main .error')) {
		requestAnimationFrame(() => resolve(performance.now()));
	}
}).observe(document, {childList: true, subtree: true}))`

// Every page must load without an error. The times are only reported, with -v.
func TestPageLoadTimes(t *testing.T) {
	c := newCluster(t, "--merge-below=0")
	populate(t, c, *scale)
	b := openTab(t, startConsole(t, c))
	b.run(evaluateOnLoad(recordLoadTime))
	paths := []string{
		"/", "/ranges", "/ranges/2", "/keys", "/keys?keyspace=k1",
		fmt.Sprintf("/keys?key=%x&tab=history", scaleKey(0)),
		"/activity/hot", "/activity/slow", "/activity/clients", "/activity/locks", "/events",
	}
	times := map[string][]float64{}
	for range *pageLoads {
		for _, path := range paths {
			var millis float64
			b.visit(path)
			b.eval("loaded", &millis)
			times[path] = append(times[path], millis)
		}
	}
	for _, path := range paths {
		slices.Sort(times[path])
		t.Logf("median %4.0f ms, worst %4.0f ms: %s", times[path][*pageLoads/2], slices.Max(times[path]), path)
	}
}

// scaleKey returns a key in the format that flotilla-loadtest presplit divides evenly.
func scaleKey(n uint64) string { return fmt.Sprintf("user%016x", n) }

func populate(t *testing.T, c *testcluster.Cluster, ranges int) {
	run := func(binary string, args ...string) { // these can exceed the time limit of Cluster.Run
		args = append(args, "--endpoints", strings.Join(c.Endpoints(), ","))
		out, err := exec.CommandContext(t.Context(), c.Binary(binary), args...).CombinedOutput()
		if err != nil {
			t.Fatalf("%s %v: %v\n%s", binary, args, err, out)
		}
	}
	for i := range max(1, ranges/rangesPerKeyspace) {
		run("flotilla", "etcd", "create", fmt.Sprint("k", i+1))
	}
	run("flotilla-loadtest", "presplit", "--spread", "--ranges", fmt.Sprint(ranges))
	f, err := os.Create(filepath.Join(t.TempDir(), "keys.tsv"))
	if err != nil {
		t.Fatal(err)
	}
	defer f.Close()
	w, keys := bufio.NewWriter(f), uint64(ranges*keysPerRange)
	for i := range keys {
		fmt.Fprintf(w, "%s\tvalue %d\n", scaleKey(math.MaxUint64/keys*i), i)
	}
	if err := w.Flush(); err != nil {
		t.Fatal(err)
	}
	run("flotilla", "kv", "import", "--bulk", "--format", "tsv", f.Name())
	c.AwaitHealthy(time.Minute)
}
