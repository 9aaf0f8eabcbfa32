// Package splitkey finds the key that halves a range's load from a sample of its requests, or
// explains why no key does.
//
// Sampled requests are compared with a few candidate keys, taken from other requests, to measure
// how much load falls on each side of each candidate. A request becomes a candidate with
// probability proportional to its cost, and starts with zero counts. A candidate near the load's
// median thus has balanced counts regardless of request order. The counts also explain a failure: a
// key that gets most of the load becomes a candidate itself, and under sequential access all
// requests fall on one side of earlier ones.
//
// If no split halves the load, the range is left alone and the reason is reported, since splitting
// would only add ranges. The same holds for scans that would span both halves: each half would
// receive every operation and be split again. A split does help if the range is hot because of the
// scans' processing time rather than their number.
//
// A split between the keys of one write turns it into a two-phase commit, in which both halves do
// more work than the whole range did. Only a write's lowest key therefore becomes a candidate, and
// [candidate.separates] rules out those that come from other requests.
package splitkey

import (
	"bytes"
	"fmt"
	"math"
	"sync"

	"github.com/flotilla-kv/flotilla/proto/kv"
)

const (
	maxCandidates = 20
	// PerSecond is the number of requests sampled per second.
	PerSecond = 200
	// minCompared is how many requests a candidate must be compared with before it counts.
	minCompared = 100
	// maxImbalance bounds |left - right| / (left + right) for a useful split.
	maxImbalance = 0.25
	// popularPart is the share of the load at which a single hot key is reported as the reason.
	popularPart = 0.25
	// directedPart is the imbalance across all candidates above which access counts as sequential.
	directedPart = 0.8
	// straddlePart is the share of requests spanning both halves above which a split is useless.
	straddlePart = 0.5
	// cutPart is the share of the load in writes to both halves above which a split is harmful. It
	// exceeds the half that any split cuts from transfers between random accounts. Those must
	// spread over many ranges, and further splits cut few of them.
	cutPart = 2.0 / 3
	// tiedPart is the share of the load at which writes tie one key to the keys below it.
	tiedPart = 0.05

	// A request costs 1, plus 1 for every costBytes bytes.
	costBytes = 512
)

// WriteCost is the cost of a write relative to a read. Writes cost more because they are
// replicated.
const WriteCost = 4

// Cost returns the cost of reading the given number of bytes.
func Cost(bytes int) float64 { return 1 + float64(bytes)/costBytes }

// Reasons why no key halves the load.
const (
	ReasonSequential = "the load moves through the keys in one direction"
	ReasonStraddle   = "most requests are scans that both halves would serve"
	ReasonTogether   = "a split would separate keys that are written together"
	reasonUneven     = "no key halves the load"
)

func reasonPopular(part float64) string {
	const step = 5 // round to 5%, so that the message does not change every few seconds
	return fmt.Sprintf("one key gets %d %% of the load", step*int(math.Round(part*100/step)))
}

// golden is 2^64 divided by the golden ratio, a multiplier that spreads integers evenly.
const golden = 0x9E3779B97F4A7C15

// Sampler samples the requests of a hot range. It is safe for concurrent use.
type Sampler struct {
	below uint64 // immutable; requests whose hashed count is at most this are recorded

	mu         sync.Mutex
	random     uint64
	requests   int
	straddling int     // number of span requests
	cost       float64 // total cost of all requests
	joint      float64 // cost of the writes with several keys
	candidates []candidate
}

// candidate is a possible split key with the costs of the requests seen since it was chosen.
// Requests for the key itself count toward the right side, as they would after the split.
type candidate struct {
	key []byte
	// total request costs; same (requests for the key itself) is included in right
	left, right, same float64
	// cut is the cost of the writes with keys on both sides, and tied is that of those among them
	// that write the key itself.
	cut, tied  float64
	requests   int
	straddling int // span requests that both halves would serve
	needed     int // the length of the shortest prefix of key that has the same counts
}

// New returns a Sampler for a range that serves the given operations per second. The seed
// decides which requests become candidates.
func New(seed uint64, operations float64) *Sampler {
	every := max(1, operations/PerSecond)
	k := &Sampler{below: math.MaxUint64, random: seed}
	if every > 1 {
		k.below = uint64(math.MaxUint64 / every)
	}
	return k
}

// Wants reports whether to sample the request with the given counter value.
func (k *Sampler) Wants(word uint64) bool { return word*golden <= k.below }

// Record compares a request for [start, end), or for the key start if end is empty, with
// the candidates, and may make its key a candidate. The keys are copied.
func (k *Sampler) Record(start, end []byte, cost float64) {
	k.mu.Lock()
	defer k.mu.Unlock()
	point := len(end) == 0
	k.requests++
	if !point {
		k.straddling++
	}
	k.cost += cost
	key := start
	if !point && k.draw() < 0.5 {
		key = end
	}
	for i := range k.candidates {
		k.candidates[i].compare(start, end, cost)
	}
	k.nominate(key, cost)
}

// Write is one key of an atomic write.
type Write struct {
	Key  []byte
	Cost float64
}

// RecordWrite is like Record, for the keys of one atomic write in any order. Each key counts as a
// request, as it does in the range's rate.
func (k *Sampler) RecordWrite(keys []Write) {
	if len(keys) == 0 {
		return
	}
	lowest, cost := keys[0].Key, 0.0
	for _, w := range keys {
		if cost += w.Cost; bytes.Compare(w.Key, lowest) < 0 {
			lowest = w.Key
		}
	}
	k.mu.Lock()
	defer k.mu.Unlock()
	k.requests += len(keys)
	if k.cost += cost; len(keys) > 1 {
		k.joint += cost
	}
	for i := range k.candidates {
		c := &k.candidates[i]
		before := *c
		for _, w := range keys {
			c.compare(w.Key, nil, w.Cost)
		}
		if c.left > before.left && c.right > before.right {
			if c.cut += cost; c.same > before.same {
				c.tied += cost
			}
		}
	}
	k.nominate(lowest, cost)
}

// nominate may make the key of a request that has just been recorded a candidate.
func (k *Sampler) nominate(key []byte, cost float64) {
	for i := range k.candidates {
		if bytes.Equal(k.candidates[i].key, key) {
			return // keep the candidates distinct
		}
	}
	if len(k.candidates) < maxCandidates {
		k.candidates = append(k.candidates, candidate{key: bytes.Clone(key)})
	} else if k.draw() < maxCandidates*cost/k.cost {
		at := int(k.draw() * maxCandidates)
		k.candidates[at] = candidate{key: bytes.Clone(key)}
	}
}

// compare adds a request's cost to the left or right side of the candidate. A span's cost is
// divided equally between its start and its end.
func (c *candidate) compare(start, end []byte, cost float64) {
	c.requests++
	order := bytes.Compare(start, c.key)
	switch {
	case len(end) == 0 && order == 0:
		c.same += cost
		c.right += cost
	case order >= 0:
		c.right += cost
	case len(end) == 0 || bytes.Compare(end, c.key) <= 0:
		c.left += cost
	default:
		c.left += cost / 2
		c.right += cost / 2
		c.straddling++
	}
	for _, bound := range [...][]byte{start, end} {
		if len(bound) > 0 && bytes.Compare(bound, c.key) < 0 {
			c.needed = max(c.needed, len(kv.Separator(bound, c.key)))
		}
	}
	if bytes.Equal(end, c.key) {
		c.needed = len(c.key)
	}
}

// imbalance returns 0 if the key divides the load evenly, and 1 if all of the load is on one side.
func (c *candidate) imbalance() float64 {
	return math.Abs(c.left-c.right) / (c.left + c.right)
}

// separates reports whether a split at the key would cut most writes, or part the key from a lower
// one that is regularly written with it, such as the second of two counters from the first.
func (c *candidate) separates() bool {
	load := c.left + c.right
	return c.cut > cutPart*load || c.tied > tiedPart*load
}

// penalty orders the usable candidates: lower is better.
func (c *candidate) penalty() float64 { return c.imbalance() + c.cut/(c.left+c.right) }

// draw returns the next number in [0, 1) from a deterministic SplitMix64 sequence.
func (k *Sampler) draw() float64 {
	k.random += golden
	z := k.random
	z = (z ^ z>>30) * 0xBF58476D1CE4E5B9
	z = (z ^ z>>27) * 0x94D049BB133111EB
	const mantissa = 53
	return float64((z^z>>31)>>(64-mantissa)) / (1 << mantissa)
}

// Choice is a split key, or the reason why none was found.
type Choice struct {
	Key       []byte
	Middle    bool // split in the middle by size
	Reason    string
	Undecided bool // too few requests yet
}

// Choose returns the key that halves the load. holds reports whether the range can be split at a
// key. byCPU is true if the range is hot because of processing time, not just request rate.
func (k *Sampler) Choose(holds func(key []byte) bool, byCPU bool) Choice {
	k.mu.Lock()
	defer k.mu.Unlock()
	if k.requests < minCompared {
		return Choice{Undecided: true}
	}
	var best *candidate
	straddled, separated, compared := false, false, 0
	popular, left, right, cut := 0.0, 0.0, 0.0, 0.0
	for i := range k.candidates {
		c := &k.candidates[i]
		if c.requests < minCompared {
			continue
		}
		compared++
		popular = max(popular, c.same/(c.left+c.right))
		left, right, cut = left+c.left, right+c.right, cut+c.cut
		if !holds(c.key) || c.imbalance() >= maxImbalance {
			continue
		}
		if !byCPU && float64(c.straddling) > straddlePart*float64(c.requests) {
			straddled = true
			continue
		}
		if c.separates() {
			separated = true
			continue
		}
		if best == nil || c.penalty() < best.penalty() {
			best = c
		}
	}
	scans := float64(k.straddling) > straddlePart*float64(k.requests)
	switch {
	case best != nil:
		return Choice{Key: best.key[:best.needed]} // being balanced, it has requests below it
	case compared == 0:
		return Choice{Undecided: true}
	case separated || k.joint > cutPart*k.cost && max(popular, cut/(left+right)) >= tiedPart:
		// In the second case the writes overlap, and none begins near the middle of the load.
		return Choice{Reason: ReasonTogether}
	case straddled || scans && !byCPU:
		return Choice{Reason: ReasonStraddle}
	case scans:
		return Choice{Middle: true}
	case popular >= popularPart:
		return Choice{Reason: reasonPopular(popular)}
	case math.Abs(left-right) > directedPart*(left+right):
		return Choice{Reason: ReasonSequential}
	}
	return Choice{Reason: reasonUneven}
}
