package admin

import (
	"bytes"
	"math/rand/v2"
	"sync"
	"time"

	"github.com/tidwall/btree"
	"google.golang.org/protobuf/proto"

	"github.com/flotilla-kv/flotilla/placement"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

const (
	// lookupCacheBytes limits a node's lookup cache. It holds about 300,000 ranges with short keys.
	lookupCacheBytes = 64 << 20
	// A reply with more than maxPointLookup ranges is for a scan or a watch. Those fill only half
	// of the cache, so that one pass over a large cluster does not replace all its entries.
	maxPointLookup = 256
	// cachedRangeOverhead is the memory of a cached range besides its encoded descriptor and start.
	cachedRangeOverhead = 128
	// cachedRouteAge is how long an entry is served in preference to a query of the driver.
	cachedRouteAge = time.Minute
)

// lookupCache remembers what the placement driver has answered to clients' lookups. It spares the
// driver repeated lookups, and keeps routing working while there is none. Its entries are only
// hints: a node rejects a request that was routed by a stale one, and the client then requires a
// fresh one.
type lookupCache struct {
	mu      sync.Mutex
	byStart btree.Map[string, cachedRange] // the spans do not overlap
	bytes   int
}

type cachedRange struct {
	desc    []byte // encoded, which takes a fifth of the memory
	end     string
	leader  uint64
	dormant bool
	at      time.Time
}

func (r cachedRange) size(start string) int {
	return cachedRangeOverhead + len(start) + len(r.end) + len(r.desc)
}

// add stores the ranges of a reply, in place of all that they overlap.
func (c *lookupCache) add(reply *adminpb.LookupReply, now time.Time) {
	c.mu.Lock()
	defer c.mu.Unlock()
	// Evicting neighbors takes few cache misses, and leaves runs that can answer a whole lookup.
	victim := rand.IntN(c.byStart.Len() + 1)
	for _, info := range reply.GetRanges() {
		d := info.GetDescriptor_()
		desc, err := proto.Marshal(d)
		if err != nil {
			continue
		}
		start := string(d.GetStart())
		r := cachedRange{
			desc: desc, end: string(d.GetEnd()), leader: info.GetLeaderNode(), at: now,
			dormant: info.GetDormant(),
		}
		for at, old, ok := c.before(r.end); ok && old.end > start; at, old, ok = c.before(r.end) {
			c.remove(at)
		}
		if len(reply.GetRanges()) > maxPointLookup && c.bytes > lookupCacheBytes/2 {
			continue
		}
		for c.bytes += r.size(start); c.bytes > lookupCacheBytes; {
			at, old, _ := c.byStart.DeleteAt(min(victim, c.byStart.Len()-1))
			c.bytes -= old.size(at)
		}
		c.byStart.Set(start, r)
	}
}

func (c *lookupCache) remove(start string) {
	old, _ := c.byStart.Delete(start)
	c.bytes -= old.size(start)
}

// before returns the last range that starts before key.
func (c *lookupCache) before(key string) (start string, r cachedRange, ok bool) {
	c.byStart.Descend(key, func(at string, found cachedRange) bool {
		start, r, ok = at, found, at < key
		return !ok
	})
	return start, r, ok
}

// find answers a lookup with consecutive ranges that were stored after a time.
func (c *lookupCache) find(r *adminpb.LookupRequest, after time.Time) (found []*adminpb.RangeInfo) {
	limit := placement.MaxLookup
	if r.GetLimit() > 0 {
		limit = min(limit, int(r.GetLimit()))
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	for key := r.GetStart(); len(found) < limit; {
		above := string(key)
		if !r.GetReverse() {
			above += "\x00"
		}
		_, cached, ok := c.before(above)
		d := &metapb.RangeDescriptor{}
		if !ok || cached.end < above || !cached.at.After(after) ||
			proto.Unmarshal(cached.desc, d) != nil {
			break
		}
		found = append(found, &adminpb.RangeInfo{
			Descriptor_: d, LeaderNode: cached.leader, Dormant: cached.dormant,
		})
		if r.GetReverse() {
			if key = d.GetStart(); len(r.GetEnd()) == 0 || bytes.Compare(key, r.GetEnd()) <= 0 {
				break
			}
		} else if key = d.GetEnd(); bytes.Compare(key, r.GetEnd()) >= 0 {
			break
		}
	}
	return found
}
