package placement

import (
	"time"

	"github.com/flotilla-kv/flotilla/placement/meta"
)

// growthPeriod is a quarter of the short GC window.
const growthPeriod = 15 * time.Second

// growth adds up the increases of a size in the current period and the one before. Decreases do not
// count, or garbage collection would hide the writes that need it.
type growth struct {
	period          int64
	current, former int64
}

func (g *growth) add(now time.Duration, bytes int64) {
	switch period := int64(now / growthPeriod); period {
	case g.period:
	case g.period + 1:
		*g = growth{period: period, former: g.current}
	default:
		*g = growth{period: period}
	}
	g.current += max(bytes, 0)
}

// perMinute errs on the high side, by up to a factor of two.
func (g *growth) perMinute() int64 {
	return (g.current + g.former) * int64(time.Minute/growthPeriod)
}

// needsShortHistory reports whether the prefix must shed its old versions before they fill it.
//
// They are how a user undoes a mistaken deletion, so they go only while they are in the way: they
// take half of the room that the live data leaves, and writes will bring the prefix to 90% of its
// quota within a minute. The other 10% exceed the step in which a range reports its size.
func (p *trackedPrefix) needsShortHistory() bool {
	size, limit, growth := p.sum.bytes, p.quota.GetLimitBytes(), p.growth.perMinute()
	return growth > 0 && meta.IsFull(size+p.sum.history(), limit) &&
		meta.IsFull(size+growth, limit-limit/10)
}
