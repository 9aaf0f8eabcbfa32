package placement

import (
	"bytes"
	"maps"
	"slices"

	"github.com/flotilla-kv/flotilla/placement/rules"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// Each Step continues a walk over the ranges of every prefix that has a quota or a rule. A small
// prefix is walked in one Step, whatever the size of the others. A large one takes longer, but the
// 5% by which its reports may lag is then far more than is written meanwhile.

// A Step visits about measuredPerStep ranges, and at least minMeasured of each prefix.
const measuredPerStep, minMeasured = 2048, 16

// usage is the sum of some ranges' reports.
type usage struct {
	load
	liveBytes int64
	ranges    uint64
}

func (u *usage) history() int64 { return u.bytes - u.liveBytes }

// trackedPrefix is a prefix that has a quota or a rule.
type trackedPrefix struct {
	start, end []byte        // internal keys
	quota      *metapb.Quota // nil if it has only a rule
	rule       string

	sum      usage
	measured bool // a walk has been complete; until then, sum is a lower bound

	growth growth

	// The walk in progress. It is complete if reported ranges cover exactly the prefix.
	cursor     []byte
	partial    usage
	incomplete bool
}

func (p *trackedPrefix) prefix() []byte { return p.start[1:] }

// trackPrefixes updates prefixes and quotaBounds after a change of the rules or the quotas.
func (c *cluster) trackPrefixes() {
	old, next := map[string]*trackedPrefix{}, map[string]*trackedPrefix{}
	for _, p := range c.prefixes {
		p.quota, p.rule, old[string(p.prefix())] = nil, "", p
	}
	track := func(prefix []byte) *trackedPrefix {
		p := old[string(prefix)]
		if p == nil {
			p = &trackedPrefix{}
			p.start, p.end = rules.Span(prefix)
			p.cursor, old[string(prefix)] = p.start, p
		}
		next[string(prefix)] = p
		return p
	}
	for _, r := range c.ruleSet.Rules() {
		if len(r.Prefix) > 0 {
			track(r.Prefix).rule = r.Name
		}
	}
	c.quotaBounds = nil
	for _, q := range c.quotas {
		p := track(q.GetPrefix())
		p.quota, c.quotaBounds = q, append(c.quotaBounds, p.start, p.end)
	}
	slices.SortFunc(c.quotaBounds, bytes.Compare)
	c.prefixes = slices.SortedFunc(maps.Values(next), func(a, b *trackedPrefix) int {
		return bytes.Compare(a.start, b.start)
	})
}

// isQuotaBound reports whether the prefix of a quota starts or ends at key.
func (c *cluster) isQuotaBound(key []byte) bool {
	_, found := slices.BinarySearchFunc(c.quotaBounds, key, bytes.Compare)
	return found
}

// quotaBoundsIn returns the bounds of quotas that are strictly inside a range.
func (c *cluster) quotaBoundsIn(d *metapb.RangeDescriptor) [][]byte {
	from, _ := slices.BinarySearchFunc(c.quotaBounds, d.GetStart(), bytes.Compare)
	to, _ := slices.BinarySearchFunc(c.quotaBounds, d.GetEnd(), bytes.Compare)
	for from < to && bytes.Equal(c.quotaBounds[from], d.GetStart()) {
		from++
	}
	return c.quotaBounds[from:to]
}

func (c *cluster) measurePrefixes() {
	for _, p := range c.prefixes {
		before, measured := p.sum, p.measured
		if p.walk(c.dir, max(measuredPerStep/len(c.prefixes), minMeasured)); measured {
			// A deletion adds a tombstone, but that is no reason to forget what it has deleted.
			deleted := max(before.liveBytes-p.sum.liveBytes, 0)
			p.growth.add(c.now, p.sum.bytes-before.bytes-deleted)
		}
	}
}

// walk visits up to limit more ranges, and publishes the sum if those were the last.
func (p *trackedPrefix) walk(dir *directory, limit int) {
	dir.overlapped(p.cursor, p.end, func(r *rangeState) bool {
		start, end := r.desc.GetStart(), r.desc.GetEnd()
		// A range that begins before the cursor spans a bound, or has just been merged.
		counts := bytes.Compare(start, p.cursor) >= 0 && bytes.Compare(end, p.end) <= 0 &&
			r.stats != ""
		if counts {
			p.partial.add(r.load)
			p.partial.liveBytes += min(max(r.stats.unpack().GetLiveBytes(), 0), r.load.bytes)
			p.partial.ranges++
		}
		p.incomplete = p.incomplete || !counts || !bytes.Equal(start, p.cursor)
		p.cursor = end
		limit--
		return limit > 0
	})
	reachedEnd := bytes.Compare(p.cursor, p.end) >= 0
	if !reachedEnd && limit == 0 {
		return
	}
	// A gap, as after a split or a change of driver, must not make a full prefix seem smaller.
	complete := reachedEnd && !p.incomplete
	if complete || p.partial.bytes >= p.sum.bytes {
		p.sum, p.measured = p.partial, p.measured || complete
	}
	p.cursor, p.partial, p.incomplete = p.start, usage{}, false
}
