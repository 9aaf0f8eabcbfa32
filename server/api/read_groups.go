package api

import "sync"

// The keys of a read are fetched in groups. A large group saves round trips. But a leader reads a
// value from its disk even to learn that it is too large, so keys beyond the end of the page waste
// its time.
const (
	// Each group after the first is at most keyGroupGrowth times the one before, so the keys that
	// are fetched in vain are a bounded multiple of those that the page holds.
	firstKeyGroup, maxKeyGroup, keyGroupGrowth = 16, 1024, 4
	// The bounds of firstGroups' credit.
	initialCredit, maxCredit = 4, 256
	// A read may spend up to maxSpent credits on its first group, as long as it leaves spareCredit.
	maxSpent, spareCredit = 16, 64
)

// firstGroups chooses the size of a read's first group, before it has seen a value. Each
// firstKeyGroup keys cost a credit, and only reads of small values earn any. Without one, a read
// begins with one key.
type firstGroups struct {
	mu     sync.Mutex
	earned int // the credit, less initialCredit
}

func (g *firstGroups) begin(keys int) (group int) {
	g.mu.Lock()
	defer g.mu.Unlock()
	credit := g.earned + initialCredit
	if credit == 0 {
		return 1
	}
	wanted := (keys + firstKeyGroup - 1) / firstKeyGroup
	spent := max(1, min(wanted, maxSpent, credit-spareCredit))
	g.earned -= spent
	return spent * firstKeyGroup
}

// end takes the result of begin, and the page that it has led to.
func (g *firstGroups) end(group int, p *page) {
	g.mu.Lock()
	defer g.mu.Unlock()
	switch {
	case p.bytes*firstKeyGroup > len(p.rows)*maxGroupBytes:
		g.earned = -initialCredit
	case p.bytes*group > len(p.rows)*pageBytes && group > firstKeyGroup:
		g.earned = min(g.earned, spareCredit-initialCredit) // the group exceeded the page
	case p.next.index > 0:
		g.earned = min(g.earned+max(group/firstKeyGroup, 1)+1, maxCredit-initialCredit)
	}
}

// nextGroup returns how many keys to fetch after a group of the given size: at most those that
// would fill the page if they were like its rows, and one more. Each missing key raises that limit.
func (p *page) nextGroup(last int) int {
	keys := min(max(keyGroupGrowth*last, firstKeyGroup), maxKeyGroup)
	if p.bytes == 0 {
		return keys
	}
	return min(keys, 1+max(pageBytes-p.bytes, 0)*len(p.rows)/p.bytes+p.missing)
}
