package procedures

import (
	"context"
	"flag"
	"fmt"
	"regexp"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/cmd/clitest"
	"github.com/flotilla-kv/flotilla/server"
	"github.com/flotilla-kv/flotilla/test/bubble"
)

const ms = time.Millisecond

var distances = flag.String("procedures.rtt", "0,30ms,250ms", "the round-trip times at which to run")

// atEachDistance runs f in a bubble for each round-trip time.
func atEachDistance(t *testing.T, f func(*world)) {
	for text := range strings.SplitSeq(*distances, ",") {
		rtt, err := time.ParseDuration(text)
		if err != nil {
			t.Fatal(err)
		}
		t.Run(text, func(t *testing.T) { at(t, rtt, f) })
	}
}

func at(t *testing.T, rtt time.Duration, f func(*world)) {
	bubble.Run(t, func(t *testing.T, w *bubble.World) {
		f(&world{World: w, t: t, rtt: max(rtt, 100*time.Microsecond), began: time.Now()})
	})
}

type world struct {
	*bubble.World
	t     *testing.T
	rtt   time.Duration
	began time.Time
}

func (w *world) must(err error) {
	w.t.Helper()
	if err != nil {
		w.t.Fatal(err)
	}
}

func (w *world) step(name string) { w.t.Logf("%6.1fs  %s", time.Since(w.began).Seconds(), name) }

// cluster is a site whose links all have the world's round-trip time.
type cluster struct {
	*world
	*bubble.Site
}

// cluster starts nodes close together, which saves CPU time, and then moves them apart.
func (w *world) cluster(name string, nodes int, edits ...func(*server.Config)) cluster {
	c := cluster{w, w.SecureSite(name, nodes, edits...)}
	c.spread()
	return c
}

func (c cluster) spread() { c.Separate(c.rtt, c.Site, c.Site) }

// start starts a command on the site's host for tools. The process's log has its output.
func (c cluster) start(args ...string) *bubble.Process {
	flags := []string{"--endpoints", c.Endpoints()}
	if c.Credentials() != nil {
		flags = append(flags, "--certs", c.Certs())
	}
	if args[0] == "__complete" { // a shell passes it first
		flags, args = append(args[:1:1], flags...), args[1:]
	}
	return c.Spawn(args[0], func(ctx context.Context, p *bubble.Process) error {
		command := clitest.Command{
			Args: append(flags, args...), Stdin: strings.NewReader(""), Stdout: p, Stderr: p, Dial: p.Dial,
		}
		if code := command.Run(ctx); code != 0 {
			return fmt.Errorf("flotilla %v exited with %d:\n%s", args, code, p.Log())
		}
		return nil
	})
}

// output runs a command that may fail, and returns its output.
func (c cluster) output(args ...string) string {
	p := c.start(args...)
	<-p.Done()
	return p.Log()
}

// run runs a command that must succeed, and returns its output.
func (c cluster) run(args ...string) string {
	c.t.Helper()
	p := c.start(args...)
	if err := p.Wait(); err != nil {
		c.t.Fatalf("%v\nThe status is:\n%s", err, c.output("status"))
	}
	return p.Log()
}

func (c cluster) awaitHealth() {
	c.t.Helper()
	c.run("health", "--wait", "1m", "--rollout")
}

// join adds a node with a join token.
func (c cluster) join() {
	c.t.Helper()
	token := regexp.MustCompile(`flotilla-join-\S+`).FindString(c.run("nodes", "invite"))
	n := c.AddNode()
	n.JoinToken = token
	c.spread()
	n.Start()
}

// application writes the keys 0, 1, 2 and so on. It repeats a write until that is acknowledged.
type application struct {
	acknowledged, failed atomic.Int64
	stop                 func()
}

const (
	prefix     = "app/"
	writeEvery = 500 * ms
)

func key(i int64) []byte { return fmt.Appendf(nil, "%s%06d", prefix, i) }

func (c cluster) startApplication() *application {
	ctx, cancel := context.WithCancel(c.t.Context())
	var running sync.WaitGroup
	a, db := &application{stop: func() { cancel(); running.Wait() }}, c.Client()
	c.t.Cleanup(a.stop)
	running.Go(func() {
		for ; ctx.Err() == nil; time.Sleep(writeEvery) {
			k := key(a.acknowledged.Load())
			writing, cancel := context.WithTimeout(ctx, 10*time.Second)
			if _, err := db.Put(writing, k, k); err == nil {
				a.acknowledged.Add(1)
			} else if ctx.Err() == nil {
				a.failed.Add(1)
			}
			cancel()
		}
	})
	return a
}

// check fails the test unless the cluster is healthy, and has served every write so far.
func (c cluster) check(a *application) {
	c.t.Helper()
	c.awaitHealth()
	if n := a.failed.Load(); n > 0 {
		c.t.Fatalf("%d writes have failed", n)
	}
	c.checkKeys(a.acknowledged.Load())
}

func (c cluster) checkKeys(want int64) {
	c.t.Helper()
	found := int64(0)
	for row, err := range c.Client().Scan(c.t.Context(), key(0), key(want), client.WithLimit(1e6)) {
		c.must(err)
		if k := string(key(found)); string(row.Key) != k || string(row.Value) != k {
			c.t.Fatalf("found %q with the value %q in place of %q", row.Key, row.Value, k)
		}
		found++
	}
	if found != want || want == 0 {
		c.t.Fatalf("found %d of %d acknowledged writes", found, want)
	}
}
