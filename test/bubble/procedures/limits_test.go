package procedures

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/internal/roundtrip"
	"github.com/flotilla-kv/flotilla/test/bubble"
)

// expect fails the test unless a command's output has every text, except those that begin with "!".
func (c cluster) expect(command string, texts ...string) {
	c.t.Helper()
	output := c.output(strings.Fields(command)...)
	for _, text := range texts {
		if text, unwanted := strings.CutPrefix(text, "!"); strings.Contains(output, text) == unwanted {
			c.t.Errorf("flotilla %s: the presence of %q is %v in:\n%s", command, text, unwanted, output)
		}
	}
}

func TestNodesAndCommandsWorkAtTheLongestSupportedDistance(t *testing.T) {
	at(t, roundtrip.Supported, func(w *world) {
		c := w.cluster("a", 3)
		app := c.startApplication()
		c.reboot()
		c.check(app)

		w.step("commands")
		c.run("etcd", "create", "jobs")
		c.run("ranges", "split", "--at", "m", "--until", "0")
		c.run("ranges", "split", "--at", "n", "--until", "0")
		c.expect("status", "3 of 3 nodes live", "requests  ", "--support-duration 600ms", "!Flotilla supports")
		c.expect("top --once", "n1 ", "n2 ", "n3 ", "!does not answer", "!timed out")
		c.expect("usage", "etcd jobs", "!measuring")
		c.expect("locks", "!could not")
		c.expect("__complete etcd rm j", "jobs")
		c.expect("events", "!does not answer")
		c.run("ranges", "merge", c.rangeAt("m"))

		w.step("a node without replicas looks up ranges")
		c.run("placement", "pause")
		c.shareCAKey(c.Nodes[0])
		c.join()
		c.run("--endpoints", c.Nodes[3].IP()+bubble.NativePort, "kv", "get", string(key(0)))
		c.checkKeys(app.acknowledged.Load())
		w.step("done")
	})
}

func (c cluster) rangeAt(key string) (id string) {
	_, err := fmt.Sscanf(c.run("ranges", "show", "--key", key), "range %s", &id)
	c.must(err)
	return strings.TrimSuffix(id, ",")
}

func TestFailuresAreDiagnosedAtTheLongestSupportedDistance(t *testing.T) {
	at(t, roundtrip.Supported, func(w *world) {
		c := w.cluster("a", 3)
		app := c.startApplication()
		time.Sleep(11 * time.Second) // until no node counts as just started

		w.Cut(c.Nodes[0], c.Nodes[2])
		time.Sleep(5 * time.Second)
		c.expect("status", "is running", "allow TCP and UDP", "!start n3")

		w.Cut(c.Nodes[0], c.Site)
		time.Sleep(8 * time.Second)
		c.expect("status", "2 of 3 nodes live", "start n1")
		c.checkKeys(app.acknowledged.Load())

		w.Cut(c.Nodes[1], c.Site)
		time.Sleep(5 * time.Second)
		c.expect("status", "start n2", "flotilla recover --gone n1,n2")
	})
}

func TestBeyondTheSupportedDistanceTheRoundTripIsBlamed(t *testing.T) {
	const rtt = 700 * ms
	at(t, 0, func(w *world) {
		c := w.cluster("a", 3)
		far := c.Nodes[2]
		far.Kill()
		w.Separate(rtt, far, c.Nodes[0], c.Nodes[1])
		time.Sleep(8 * time.Second)
		c.expect("status", "start n3", "!round trip")

		far.Launch()
		time.Sleep(15 * time.Second)
		c.expect("status", "the round trip of 700ms to n3 is longer than the 300ms", "move the nodes closer",
			"!TCP", "!start n3", "!CPU", "!n1 is running", "!network between them")
		if want := "the round trip of 700ms to n1"; !strings.Contains(far.Log(), want) {
			t.Errorf("the node has not logged %q:\n%s", want, far.Log())
		}

		w.Separate(rtt, c.Tools, c.Site)
		c.expect("status", "the round trip of 700ms", "run this command closer", "!start the nodes")
	})
}
