package observe

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"github.com/flotilla-kv/flotilla/internal/finding"
	"github.com/flotilla-kv/flotilla/proto/activitypb"
)

// A key is contended if minWaiting commits wait for it on average, or if it causes minConflicts
// retries per second. The second covers clients that queue their retries themselves. A burst, or
// a few collisions among many keys, reaches neither.
const (
	minWaiting       = 4
	minConflicts     = 50
	maxContendedKeys = 3
)

// ContendedKey tells how a key has delayed commits in the last ten seconds.
type ContendedKey struct {
	Key
	Waiting   float64  `json:"waiting"` // the average number of commits in its wait queue
	Conflicts float64  `json:"conflicts_per_second"`
	Range     uint64   `json:"range,omitempty"`
	Nodes     []uint64 `json:"nodes"` // that led its range
}

// severity is at least 1 for a key that is worth a finding.
func (k *ContendedKey) severity() float64 {
	return max(k.Waiting/minWaiting, k.Conflicts/minConflicts)
}

// mergeContended is mergeHot for contended keys.
func mergeContended(replies []*activitypb.HotKeysReply) (keys []ContendedKey) {
	index := map[uint64]int{}
	for _, r := range replies {
		for _, k := range r.GetContended() {
			i, seen := index[k.GetKey().GetHash()]
			if !seen {
				i, keys = len(keys), append(keys, ContendedKey{Key: keyOf(k.GetKey())})
				index[k.GetKey().GetHash()] = i
			}
			c := &keys[i]
			c.Waiting = round(c.Waiting + k.GetWaiting())
			c.Conflicts = round(c.Conflicts + k.GetConflictsPerSecond())
			c.Range, c.Nodes = cmp.Or(c.Range, k.GetRangeId()), append(c.Nodes, r.GetNodeId())
		}
	}
	slices.SortFunc(keys, func(a, b ContendedKey) int {
		return cmp.Or(cmp.Compare(b.severity(), a.severity()), cmp.Compare(a.Label, b.Label))
	})
	return keys
}

// worstContended returns the keys that get a finding.
func (h *Hot) worstContended() []ContendedKey {
	keys := first(h.Contended, maxContendedKeys)
	if i := slices.IndexFunc(keys, func(k ContendedKey) bool { return k.severity() < 1 }); i >= 0 {
		return keys[:i]
	}
	return keys
}

func (h *Hot) isContended(key Key) bool {
	same := func(k ContendedKey) bool { return k.Label == key.Label }
	return slices.ContainsFunc(h.worstContended(), same)
}

func findContendedKeys(hot *Hot) (found []Finding) {
	if hot == nil {
		return nil
	}
	for _, k := range hot.worstContended() {
		var effects []string
		if k.Waiting >= 1 {
			effects = append(effects, fmt.Sprintf("%.0f waiting on average", k.Waiting))
		}
		if k.Conflicts >= 1 {
			effects = append(effects, FormatRate(k.Conflicts)+" retried per second")
		}
		text := fmt.Sprintf("commits contend for the key %s on %s: %s",
			k.Label, nodeList(k.Nodes), strings.Join(effects, ", "))
		found = append(found, finding.New(finding.ContendedKey, text, k.Nodes...))
	}
	return found
}
