package process

import (
	"bytes"
	"errors"
	"os"
	"sync/atomic"
	"time"
)

// delayLink replaces a node's link with one whose round trip can be set. Not every kernel has
// netem, so this process forwards the frames between two TAP devices.
func (n *network) delayLink(i int) (setRoundTrip func(time.Duration)) {
	n.t.Helper()
	n.ip("-n", n.hub(), "link", "del", link(i))
	open := func(space, device string) *os.File {
		tap, err := inNamespace(space, func() (*os.File, error) { return openTAP(device) })
		noError(n.t, err)
		n.t.Cleanup(func() { _ = tap.Close() })
		return tap
	}
	near, far := open(n.hub(), link(i)), open(n.of(i), "eth0")
	n.ip("-n", n.hub(), "link", "set", link(i), "master", "br0", "up")
	n.ip("-n", n.of(i), "addr", "add", n.address(i, "24", "/"), "dev", "eth0")
	n.ip("-n", n.of(i), "link", "set", "eth0", "up")
	var oneWay atomic.Int64
	n.forwarders.Go(func() { n.forward(near, far, &oneWay) })
	n.forwarders.Go(func() { n.forward(far, near, &oneWay) })
	return func(d time.Duration) { oneWay.Store(int64(d / 2)) }
}

// forward copies frames in order, each after the delay, until from is closed.
func (n *network) forward(from, to *os.File, delay *atomic.Int64) {
	type frame struct {
		data []byte
		due  time.Time
	}
	const maxFrame, maxInFlight = 2 << 10, 8 << 10
	inFlight := make(chan frame, maxInFlight)
	defer close(inFlight)
	n.forwarders.Go(func() {
		for f := range inFlight {
			time.Sleep(time.Until(f.due))
			_, _ = to.Write(f.data) // a link that is down loses frames
		}
	})
	for buffer := make([]byte, maxFrame); ; {
		size, err := from.Read(buffer)
		if err != nil {
			if !errors.Is(err, os.ErrClosed) {
				n.t.Errorf("a delayed link has failed: %v", err)
			}
			return
		}
		inFlight <- frame{bytes.Clone(buffer[:size]), time.Now().Add(time.Duration(delay.Load()))}
	}
}
