package watchservice

import (
	"sync"
	"time"

	"github.com/flotilla-kv/flotilla/proto/kv"
)

// heartbeatInterval is a third of the time for which clients wait for the response to a poll.
const heartbeatInterval = 500 * time.Millisecond

// heartbeat shows a client that the node is alive while Session.Fill, which also answers polls, is
// busy. A catch-up may scan a whole range or read a huge version. A client that gave up on it would
// subscribe again, and the same read would start over.
//
// A heartbeat is the response to a ping, which clients of all releases accept at any time.
type heartbeat struct {
	send func()

	mu     sync.Mutex // held during send
	timer  *time.Timer
	active bool
}

func newHeartbeat(send func()) *heartbeat { return &heartbeat{send: send} }

// during sends heartbeats while fill runs. None is being sent when it returns, so the caller can
// use the stream without a lock.
func (h *heartbeat) during(fill func() []kv.Response) []kv.Response {
	h.setActive(true)
	defer h.setActive(false)
	return fill()
}

func (h *heartbeat) setActive(active bool) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.active = active
	switch {
	case !active:
		h.timer.Stop()
	case h.timer == nil:
		//lint:allow clock the simulator drives a Session directly, where Fill takes no time
		h.timer = time.AfterFunc(heartbeatInterval, h.beat)
	default:
		h.timer.Reset(heartbeatInterval)
	}
}

func (h *heartbeat) beat() {
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.active {
		h.send()
		h.timer.Reset(heartbeatInterval)
	}
}
