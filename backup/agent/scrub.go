package agent

import (
	"context"

	"github.com/flotilla-kv/flotilla/backup/format"
)

// No listing shows a flipped bit or a truncated log file, and the next verification may be a day
// away. The agent therefore reads the objects that the present needs in turn. Downloads cost money,
// so it has a budget in bytes for each audit of a continuous run, and for a whole single run.
const (
	scrubPerAudit = 1 << 20
	scrubPerRun   = 16 << 20
	// minScrubCost limits the requests for small objects.
	minScrubCost = 16 << 10
)

// scrubber is the position and the remaining budget of those reads.
type scrubber struct {
	next   uint64
	credit int64 // negative after an object that was larger than the budget
}

// scrub checks the hashes of the next objects, each at most once.
func (s *scrubber) scrub(
	ctx context.Context, b *format.Backup, objects []format.Object, budget int64,
) error {
	s.credit = min(s.credit, 0) + budget
	for n := 0; n < len(objects) && s.credit > 0; n++ {
		s.next %= uint64(len(objects))
		if _, err := b.Fetch(ctx, objects[s.next]); err != nil {
			return err
		}
		s.credit -= max(objects[s.next].Size, minScrubCost)
		s.next++
	}
	return nil
}
