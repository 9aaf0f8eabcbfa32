package model

import (
	"cmp"
	"iter"

	"github.com/tidwall/btree"

	"github.com/flotilla-kv/flotilla/internal/hlc"
)

// index orders Cluster.Keys in several ways, so that the cost of a request depends on the keys that
// it touches, and not on all the others.
type index struct {
	all btree.Set[string] // every key that was ever written
	// recent has every key that exists at or above horizon. Scans of the present thus step over at
	// most maxRecentDeletions deleted keys.
	recent    btree.Set[string]
	horizon   hlc.Timestamp
	deletions []change // those that have not raised horizon yet, oldest first

	changes  *btree.BTreeG[change] // every version
	expiring *btree.BTreeG[expiry] // the keys whose newest version has an expiry
	visited  int                   // entries that iterators have stepped over
}

const maxRecentDeletions = 256

// change refers to Cluster.Keys[key][n].
type change struct {
	at  hlc.Timestamp
	key string
	n   int
}

type expiry struct {
	at  int64
	key string
}

func newIndex() index {
	options := btree.Options{NoLocks: true}
	return index{
		changes: btree.NewBTreeGOptions(func(a, b change) bool {
			if a.at != b.at {
				return a.at < b.at
			}
			return cmp.Or(cmp.Compare(a.key, b.key), a.n-b.n) < 0
		}, options),
		expiring: btree.NewBTreeGOptions(func(a, b expiry) bool {
			return a.at < b.at || a.at == b.at && a.key < b.key
		}, options),
	}
}

// store adds the newest version of a key.
func (c *Cluster) store(key string, v Version) {
	x, older := &c.index, c.Keys[key]
	c.Keys[key] = append(older, v)
	ch := change{v.At, key, len(older)}
	x.changes.Set(ch)
	if ch.n == 0 {
		x.all.Insert(key)
	} else {
		x.expiring.Delete(expiry{older[ch.n-1].Expiry, key})
	}
	if v.Expiry != 0 {
		x.expiring.Set(expiry{v.Expiry, key})
	}
	if !v.Deleted {
		x.recent.Insert(key)
		return
	}
	if x.deletions = append(x.deletions, ch); len(x.deletions) > maxRecentDeletions {
		oldest := x.deletions[0]
		if x.deletions = x.deletions[1:]; len(c.Keys[oldest.key]) == oldest.n+1 {
			x.recent.Delete(oldest.key)
			x.horizon = max(x.horizon, oldest.at)
		}
	}
}

// keysAt yields, in order, at least the keys in [start, end) that exist at a timestamp. For 0 it
// yields all that ever did, and only then may the caller store versions of them meanwhile.
func (c *Cluster) keysAt(at hlc.Timestamp, start, end []byte, reverse bool) iter.Seq[string] {
	x := &c.index
	keys := &x.recent
	if at <= x.horizon {
		keys = &x.all
	}
	return func(yield func(string) bool) {
		if reverse {
			keys.Descend(string(end), func(k string) bool {
				x.visited++
				return k == string(end) || k >= string(start) && yield(k)
			})
			return
		}
		keys.Ascend(string(start), func(k string) bool {
			x.visited++
			return k < string(end) && yield(k)
		})
	}
}

// changesAfter yields the versions in [start, end) above a timestamp, by version and then by key.
func (c *Cluster) changesAfter(at hlc.Timestamp, start, end []byte) iter.Seq2[string, Version] {
	return func(yield func(string, Version) bool) {
		if at == hlc.MaxTimestamp {
			return
		}
		c.index.changes.Ascend(change{at: at + 1}, func(ch change) bool {
			c.index.visited++
			return ch.key < string(start) || ch.key >= string(end) ||
				yield(ch.key, c.Keys[ch.key][ch.n])
		})
	}
}
