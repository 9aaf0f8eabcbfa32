package loadtest

import (
	"errors"
	"fmt"
	"math"
	"slices"
	"strconv"
	"sync"
	"time"

	"github.com/anishathalye/porcupine"

	"github.com/flotilla-kv/flotilla/client"
)

// liveHistoryOps is the size of a LiveChecker's histories. It is small, so that the verdict is
// never more than a few seconds old under a light load.
const liveHistoryOps = 40

// Values of LiveVerdict.Verdict, besides NoVerdict.
const (
	Linearizable    = "linearizable"
	NotLinearizable = "not linearizable"
)

// LiveVerdict is a LiveChecker's result so far.
type LiveVerdict struct {
	Verdict    string `json:"verdict"`
	Operations int64  `json:"operations"` // checked
	Unknown    int64  `json:"unknown"`    // checked writes whose outcome is unknown
	Unchecked  int64  `json:"unchecked"`  // in histories whose check timed out
	// Wrong is the first counterexample.
	Wrong []string `json:"wrong,omitempty"`
}

// LiveChecker checks an endless series of reads and writes for linearizability, with the same model
// as Verify. The caller sends the requests, by any route. It is safe for concurrent use.
//
// Memory is bounded because each short history has a key of its own, which is never used again.
// Linearizability is a local property: the whole is linearizable if every key's history is. A
// history is checked and dropped when its last operation returns.
type LiveChecker struct {
	prefix string
	retire func(key []byte)
	begin  time.Time

	mu      sync.Mutex
	current *history
	value   int64 // last value written
	verdict LiveVerdict
}

// NewLiveChecker returns a checker whose keys begin with prefix. No such key may exist yet. retire
// is called with each key that is not needed any more, which the caller may then delete.
func NewLiveChecker(prefix string, retire func(key []byte)) *LiveChecker {
	return &LiveChecker{
		prefix: prefix, retire: retire, begin: time.Now(), current: &history{number: 1},
	}
}

// Write calls put with a key and a unique value, records the result and returns it. An error counts
// as an unknown outcome, unless it is a client.ErrUnavailable.
func (c *LiveChecker) Write(name string, put func(key, value []byte) error) error {
	h, value := c.join()
	o := porcupine.Operation{Call: c.now()}
	err := put(c.key(h), text(value))
	o.Return = c.now()
	if err != nil {
		o.Return = math.MaxInt64
	}
	o.Input = operation{name: name, writes: []cell{{0, value}}, unknown: err != nil}
	refused := errors.Is(err, client.ErrUnavailable) && !errors.Is(err, client.ErrUnknownOutcome)
	c.leave(h, o, !refused)
	return err
}

// Read calls get with a key and records the value, unless get fails. For a missing key, get returns
// nil or client.ErrNotFound.
func (c *LiveChecker) Read(name string, get func(key []byte) ([]byte, error)) {
	h, _ := c.join()
	o := porcupine.Operation{Call: c.now()}
	value, err := valueOf(get(c.key(h)))
	o.Return = c.now()
	o.Input = operation{name: name, reads: []cell{{0, value}}}
	c.leave(h, o, err == nil)
}

// Verdict returns the result for the histories that are complete.
func (c *LiveChecker) Verdict() LiveVerdict {
	c.mu.Lock()
	defer c.mu.Unlock()
	v := c.verdict
	v.Wrong = slices.Clone(v.Wrong)
	switch {
	case len(v.Wrong) > 0:
		v.Verdict = NotLinearizable
	case v.Unchecked > 0 || v.Operations == v.Unknown: // unknown outcomes alone prove nothing
		v.Verdict = NoVerdict
	default:
		v.Verdict = Linearizable
	}
	return v
}

func (c *LiveChecker) now() int64 { return int64(time.Since(c.begin)) }

func (c *LiveChecker) key(h *history) []byte {
	return fmt.Appendf(nil, "%s%08d", c.prefix, h.number)
}

// join adds an operation in flight to the current history, and returns an unused value.
func (c *LiveChecker) join() (*history, int64) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.current.busy++
	c.value++
	return c.current, c.value
}

// leave ends an operation in flight. The last one to leave a full history checks it.
func (c *LiveChecker) leave(h *history, o porcupine.Operation, record bool) {
	c.mu.Lock()
	h.busy--
	if record {
		h.ops = append(h.ops, o)
		if o.Input.(operation).unknown {
			h.unknown++
		}
	}
	if !h.full && (len(h.ops) >= liveHistoryOps || h.unknown >= maxHistoryUnknown) {
		h.full, c.current = true, &history{number: h.number + 1}
	}
	complete := h.full && h.busy == 0
	c.mu.Unlock()
	if complete {
		c.check(h)
	}
}

func (c *LiveChecker) check(h *history) {
	result := checkHistory(h.ops, checkTimeout)
	var wrong []string
	if result == porcupine.Illegal {
		wrong = describe(shrink(h.ops), func(int) string { return strconv.Quote(string(c.key(h))) })
	}
	c.mu.Lock()
	if result == porcupine.Unknown {
		c.verdict.Unchecked += int64(len(h.ops))
	} else {
		c.verdict.Operations += int64(len(h.ops))
		c.verdict.Unknown += int64(h.unknown)
	}
	keep := len(wrong) > 0 && len(c.verdict.Wrong) == 0 // the first counterexample keeps its key
	if keep {
		c.verdict.Wrong = wrong
	}
	c.mu.Unlock()
	if !keep {
		c.retire(c.key(h))
	}
}
