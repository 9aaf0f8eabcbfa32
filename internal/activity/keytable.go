package activity

import (
	"cmp"
	"maps"
	"slices"
	"time"
)

const (
	hotWindow    = 10 * time.Second
	hotIntervals = int(hotWindow / tickEvery)
	// minCount is the total below which a key is forgotten.
	minCount = 0.5
)

// counts is what a keyTable holds for one key and interval.
type counts[C any] interface {
	// total orders the keys.
	total() float32
	// maxKeys is the capacity of the table.
	maxKeys() int
	// plus adds a share of other counts.
	plus(other C, share float32) C
}

// keyTable holds the counts of keys in the last hotWindow. When it is full, its colder half is
// evicted. It is not safe for concurrent use.
type keyTable[C counts[C]] struct{ byHash map[uint64]*keyHistory[C] }

type keyHistory[C counts[C]] struct {
	key
	// intervals holds the counts of each tickEvery, newest first. The window usually covers only a
	// part of the first and of the last.
	intervals [hotIntervals + 1]C
	newest    time.Duration // the start of intervals[0]
}

// countedKey is a key with its counts in the window.
type countedKey[C counts[C]] struct {
	key
	counts C
}

// current returns a key's counts in the current interval, and adds the key if necessary.
func (t *keyTable[C]) current(keyspace string, whole []byte, hash uint64, now time.Duration) *C {
	k := t.byHash[hash]
	if k == nil {
		t.makeRoom(now)
		k = &keyHistory[C]{key: newKey(keyspace, whole, hash)}
		t.byHash[hash] = k
	}
	k.advance(now)
	return &k.intervals[0]
}

func (t *keyTable[C]) makeRoom(now time.Duration) {
	if t.byHash == nil {
		t.byHash = map[uint64]*keyHistory[C]{}
	}
	var c C
	if len(t.byHash) < c.maxKeys() {
		return
	}
	for _, k := range hottestFirst(t.counted(now))[c.maxKeys()/2:] {
		delete(t.byHash, k.hash)
	}
}

// counted returns all keys.
func (t *keyTable[C]) counted(now time.Duration) []countedKey[C] {
	all := make([]countedKey[C], 0, len(t.byHash))
	for _, k := range t.byHash {
		all = append(all, countedKey[C]{k.key, k.window(now)})
	}
	return all
}

func (t *keyTable[C]) forgetCold(now time.Duration) {
	maps.DeleteFunc(t.byHash, func(_ uint64, k *keyHistory[C]) bool {
		return k.window(now).total() < minCount
	})
	if len(t.byHash) == 0 {
		t.byHash = nil
	}
}

func hottestFirst[C counts[C]](keys []countedKey[C]) []countedKey[C] {
	slices.SortFunc(keys, func(a, b countedKey[C]) int {
		return cmp.Or(cmp.Compare(b.counts.total(), a.counts.total()), cmp.Compare(a.hash, b.hash))
	})
	return keys
}

// advance makes the newest interval the one that contains now.
func (k *keyHistory[C]) advance(now time.Duration) {
	if passed := (now - k.newest) / tickEvery; passed > 0 {
		n := min(passed, time.Duration(len(k.intervals)))
		copy(k.intervals[n:], k.intervals[:])
		clear(k.intervals[:n])
		k.newest += passed * tickEvery
	}
}

// window returns the counts of the last hotWindow. The oldest interval counts in proportion to its
// part of the window.
func (k *keyHistory[C]) window(now time.Duration) (sum C) {
	k.advance(now)
	for i, c := range k.intervals {
		share := float32(1)
		if i == hotIntervals {
			share -= float32(max(now-k.newest, 0)) / float32(tickEvery)
		}
		sum = sum.plus(c, share)
	}
	return sum
}
