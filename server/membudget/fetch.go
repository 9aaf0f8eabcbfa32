package membudget

import (
	"context"

	"github.com/flotilla-kv/flotilla/proto/kv"
)

// Allowance adds a guess for responses of unknown size to the claim, and returns it. While memory
// is plentiful, the guess is generous and saves a round trip. All guesses together stay below the
// stage's guaranteed share, so calls that hang on a lost range block no others.
func (c *Claim) Allowance() (allowed, added int) {
	const part = 8
	b := c.conn.budget
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.stats.Waiting == 0 && b.stats.Reserved < b.limit() {
		added = (b.limit()/guaranteedShare - b.held[c.stage]) / part
	}
	if added <= Small {
		return Small, 0
	}
	c.add(added)
	return added, added
}

// Fetch gets a response from a leader, adds it to the claim, and returns its size. send must pass
// limit as kv.Request.ResponseLimit. It is called again if the leader refuses for that reason,
// which has no effect.
//
// needed is the likely size, or 0.
func (c *Claim) Fetch(
	ctx context.Context, needed int, send func(limit uint32) (*kv.Response, error),
) (size int, err error) {
	limit, added := c.Allowance()
	for {
		if needed > limit {
			c.Add(-added)
			limit = needed + needed/16 // the response may grow meanwhile
			added = limit
			if err := c.Grow(ctx, added); err != nil {
				return 0, err
			}
		}
		resp, err := send(uint32(limit))
		if err != nil {
			c.Add(-added)
			return 0, err
		}
		needed = resp.NeededBytes()
		if needed == 0 {
			size = resp.DataBytes()
			c.Add(size - added)
			return size, nil
		}
	}
}

// SetPaging records whether the call is collecting the pages of a response whose size is unknown.
// It must not wait for its client meanwhile.
func (c *Claim) SetPaging(paging bool) {
	b := c.conn.budget
	b.mu.Lock()
	defer b.mu.Unlock()
	c.update(func() { c.paging = paging })
	b.grant()
}
