package mvcc

import (
	"bytes"
	"fmt"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/cockroachkvs"
	"github.com/cockroachdb/pebble/v2/sstable"

	"github.com/flotilla-kv/flotilla/internal/hlc"
)

// maxGCVersions bounds the versions that one page visits, garbage or not: about 10 ms of work. A
// page that reaches this bound returns a resume key, possibly with an empty batch. Smaller pages
// would slow down reads: an emptied span gets one range tombstone per page, and reads must step
// over each one until it is compacted.
const maxGCVersions = 20_000

// maxGCRead bounds the value bytes that one page visits, because writes wait for the page and it
// may have to read from disk.
const maxGCRead = 8 << 20

// minRun is the minimum number of versions that one key, or a run of adjacent, fully deleted keys,
// must have for one range tombstone to replace its point deletions. A range tombstone costs about
// as much as a few hundred deletions: it adds a block to every table that it covers, and makes the
// engine flush within seconds.
const minRun = 1000

// GCCursor is the position at which a page of garbage collection starts.
type GCCursor struct {
	Key []byte
	// Version, if not 0, is the newest of the key's garbage that earlier pages have left.
	Version hlc.Timestamp
}

// GCPage runs one page of garbage collection. It deletes versions that are shadowed by a newer
// version at or below threshold, and tombstones at or below threshold with no versions left below
// them. It visits only keys with a version in (old, threshold], and writes up to maxBytes of
// deletions to b, but always at least one. It returns the delta and the cursor of the next page,
// whose key is nil when the span is done.
//
// old is the threshold of the last completed pass over the span, or 0. REQUIRES: before the first
// page, the threshold is durable and enforced on reads; each page's batch is applied before the
// next page is read. A key with several versions below old may keep all but the newest of them,
// until a pass with a lower old or a tombstone collects them.
func GCPage(
	r Reader, b *pebble.Batch, start GCCursor, end []byte, old, threshold hlc.Timestamp,
	maxBytes int,
) (d Delta, resume GCCursor, err error) {
	return gcPage(r, b, start, end, old, threshold, maxBytes, minRun)
}

func gcPage(
	r Reader, b *pebble.Batch, from GCCursor, end []byte, old, threshold hlc.Timestamp,
	maxBytes, run int,
) (d Delta, resume GCCursor, err error) {
	start := from.Key
	threshold = min(threshold, hlc.MaxTimestamp-1) // the filter's bound is exclusive
	if threshold <= old {
		return Delta{}, GCCursor{}, nil
	}
	filter := cockroachkvs.NewMVCCTimeIntervalFilter(uint64(old)+1, uint64(threshold))
	candidates, err := newPebbleIterator(r, start, end, []sstable.BlockPropertyFilter{filter})
	if err != nil {
		return Delta{}, GCCursor{}, fmt.Errorf("collect garbage: %w", err)
	}
	versions, err := newPebbleIterator(r, start, end, nil)
	if err != nil {
		_ = candidates.Close()
		return Delta{}, GCCursor{}, fmt.Errorf("collect garbage: %w", err)
	}
	c := collector{
		batch:      b,
		candidates: candidates,
		versions:   versions,
		old:        old,
		threshold:  threshold,
		full:       b.Len() + max(maxBytes, 1),
		minRun:     run,
		from:       from,
	}
	resume.Key, err = c.run()
	resume.Version = c.stoppedAt
	for _, it := range []*pebble.Iterator{candidates, versions} {
		if closeErr := it.Close(); err == nil {
			err = closeErr
		}
	}
	if err != nil {
		return Delta{}, GCCursor{}, fmt.Errorf("collect garbage: %w", err)
	}
	return c.delta, resume, nil
}

// collector holds the state of one garbage collection page.
type collector struct {
	batch *pebble.Batch
	// candidates is filtered: it may show deleted versions and hide existing ones. versions is
	// unfiltered and authoritative.
	candidates, versions *pebble.Iterator
	old, threshold       hlc.Timestamp
	full                 int // batch size at which the page ends
	minRun               int
	from                 GCCursor
	stoppedAt            hlc.Timestamp // the next version, if the page has ended within a key
	seen                 int
	read                 int // value bytes visited
	delta                Delta
	key, seek, anchor    []byte // scratch
	pending              deletionRun
	// deep is set while keys have many versions above the threshold, so that find seeks at once.
	deep bool
}

// deletionRun holds the pending deletions that are not in the batch yet: all versions of a run of
// adjacent keys, possibly followed by some versions of the next key.
type deletionRun struct {
	keys        []byte // concatenated engine keys
	deletions   []deletion
	whole       int    // number of deletions that belong to fully deleted keys
	wholeBytes  int    // total size of their engine keys
	first, last []byte // first and last fully deleted key
}

// deletion is a version to be deleted.
type deletion struct {
	end  int // end of its engine key in deletionRun.keys
	size uint32
}

// deletionBytes is an upper bound on a deletion's size in a batch, excluding its key.
const deletionBytes = 12

// exhausted reports whether the page has reached one of its limits. Deletions that will be replaced
// by a range tombstone do not count toward the batch size.
func (c *collector) exhausted() bool {
	points, bytes := len(c.pending.deletions), len(c.pending.keys)
	if points-c.pending.whole >= c.minRun {
		points, bytes = c.pending.whole, c.pending.wholeBytes
	}
	if c.pending.whole >= c.minRun {
		points, bytes = points-c.pending.whole, bytes-c.pending.wholeBytes
	}
	return c.batch.Len()+bytes+points*deletionBytes >= c.full || c.seen >= maxGCVersions ||
		c.read >= maxGCRead
}

func (c *collector) run() (resume []byte, err error) {
	resume, err = c.visit()
	if err == nil {
		err = c.flush()
	}
	return resume, err
}

func (c *collector) visit() (resume []byte, err error) {
	it := c.candidates
	steps := 0 // number of versions above the threshold skipped for the current key
	for it.First(); it.Valid(); {
		key, ts, ok := DecodeKey(it.Key())
		if !ok {
			return nil, fmt.Errorf("%w: span contains an unversioned key", ErrCorrupt)
		}
		if c.exhausted() {
			return bytes.Clone(key), nil
		}
		c.seen++
		if ts > c.threshold && steps < maxSteps {
			steps++
			it.Next()
			continue
		}
		steps = 0
		switch {
		case ts > c.threshold:
			c.seek = AppendKey(c.seek[:0], key, c.threshold)
			it.SeekGE(c.seek)
		case ts <= c.old:
			it.NextPrefix()
		default:
			c.key = append(c.key[:0], key...)
			n, resume, err := c.collectAdjacent()
			switch {
			case resume != nil || err != nil:
				return resume, err
			case n == 1:
				it.NextPrefix()
			default:
				c.seek = AppendKey(c.seek[:0], append(c.key, 0), 0)
				it.SeekGE(c.seek)
			}
		}
	}
	return nil, it.Error()
}

// collectAdjacent collects c.key, and then its successors for as long as each has garbage. Where
// most keys have some, the filter skips nothing, and moving both iterators would double the work.
// It returns the number of keys visited, and leaves the last one in c.key.
func (c *collector) collectAdjacent() (n int, resume []byte, err error) {
	for n = 1; ; n++ {
		before := c.delta.Stats.Versions
		done, err := c.collect()
		switch {
		case err != nil:
			return n, nil, err
		case !done:
			return n, bytes.Clone(c.key), nil
		case c.delta.Stats.Versions == before || !c.versions.Valid():
			return n, nil, c.versions.Error()
		}
		key, _, ok := DecodeKey(c.versions.Key())
		if !ok || c.exhausted() {
			return n, nil, nil // the caller reports either
		}
		c.key = append(c.key[:0], key...)
		c.seen++
	}
}

// atKey reports whether the unfiltered iterator is positioned at a version of c.key.
func (c *collector) atKey() bool {
	if !c.versions.Valid() {
		return false
	}
	key, _, ok := DecodeKey(c.versions.Key())
	return ok && bytes.Equal(key, c.key)
}

// find moves to the key's newest version at or below the threshold. newer reports whether the key
// has versions above it. If the key does not directly follow the previous one, the pending run is
// flushed.
func (c *collector) find() (found, newer bool, err error) {
	it := c.versions
	if !c.atKey() {
		if err := c.flush(); err != nil {
			return false, false, err
		}
		c.seek = AppendKey(c.seek[:0], c.key, 0)
		it.SeekGE(c.seek)
	}
	for steps := 0; c.atKey(); steps++ {
		if _, ts, _ := DecodeKey(it.Key()); ts <= c.threshold {
			c.deep = c.deep && newer
			return true, newer, nil
		}
		newer = true
		if c.deep = c.deep || steps == maxSteps; !c.deep {
			it.Next()
			continue
		}
		c.seek = AppendKey(c.seek[:0], c.key, c.threshold)
		it.SeekGE(c.seek)
	}
	return false, newer, it.Error()
}

// collect queues the garbage of one key for deletion, ending with the anchor if it is a tombstone.
// done is false if the page filled up first; the anchor then remains, so the next page finds the
// key again.
func (c *collector) collect() (done bool, err error) {
	it := c.versions
	found, newer, err := c.find()
	if err == nil && newer {
		err = c.flush() // the key survives, which ends the run
	}
	if !found || err != nil {
		return true, err
	}
	anchor, err := currentEntry(it)
	if err != nil {
		return false, err
	}
	c.anchor = append(c.anchor[:0], anchor.engineKey...)
	hash := anchor.fingerprint()
	if v := c.from.Version; v != 0 && v < anchor.version.Timestamp &&
		bytes.Equal(c.key, c.from.Key) {
		c.seek = AppendKey(c.seek[:0], c.key, v)
		it.SeekGE(c.seek)
	} else {
		it.Next()
	}
	for ; c.atKey(); it.Next() {
		if c.exhausted() {
			_, c.stoppedAt, _ = DecodeKey(it.Key())
			return false, nil
		}
		e, err := currentEntry(it)
		if err != nil {
			return false, err
		}
		c.seen++
		c.take(e, e.engineKey, e.fingerprint())
		// This was the last pass's anchor, so only deleted versions follow, and stepping over them
		// is most of a pass's work. A tombstone is deleted only after all have been seen.
		if e.version.Timestamp < c.old && !anchor.version.Tombstone {
			it.NextPrefix()
			break
		}
	}
	if err := it.Error(); err != nil {
		return false, err
	}
	if anchor.version.Tombstone {
		c.take(anchor, c.anchor, hash)
	}
	// counted last, so that a large anchor cannot fill the page before anything is deleted
	c.read += int(anchor.valueBytes)
	if newer || !anchor.version.Tombstone {
		return true, c.flush()
	}
	r := &c.pending
	if r.whole == 0 {
		r.first = append(r.first[:0], c.key...)
	}
	r.last = append(r.last[:0], c.key...)
	r.whole, r.wholeBytes = len(r.deletions), len(r.keys)
	return true, nil
}

// take adds e to the pending run. It reads only e's sizes and flags, because its bytes may already
// be invalid.
func (c *collector) take(e entry, engineKey []byte, hash uint64) {
	c.pending.keys = append(c.pending.keys, engineKey...)
	c.read += int(e.valueBytes)
	c.pending.deletions = append(c.pending.deletions,
		deletion{end: len(c.pending.keys), size: uint32(e.valueBytes)})
	c.delta.Stats.collected(&e.version, e.keyBytes, e.valueBytes)
	c.delta.Fingerprint -= hash
}

// flush stages the pending deletions and starts a new run.
func (c *collector) flush() error {
	r, at := &c.pending, c.pending.wholeBytes
	whole, rest := r.deletions[:r.whole], r.deletions[r.whole:]
	if len(whole) >= c.minRun {
		lo, hi := AppendKey(nil, r.first, 0), AppendKey(nil, append(r.last, 0), 0)
		if err := c.batch.DeleteRange(lo, hi, nil); err != nil {
			return err
		}
	} else if err := c.deleteEach(whole, 0); err != nil {
		return err
	}
	// The rest are consecutive versions of one key, except that the last may be its anchor. The
	// range tombstone ends before the last two, so it covers only versions that were counted. It
	// needs no latch, because nothing is written at or below the threshold.
	if n := len(rest) - 2; n > 0 && len(rest) >= c.minRun {
		lo, hi := r.keys[at:rest[0].end], r.keys[rest[n-1].end:rest[n].end]
		if err := c.batch.DeleteRange(lo, hi, nil); err != nil {
			return err
		}
		rest, at = rest[n:], rest[n-1].end
	}
	if err := c.deleteEach(rest, at); err != nil {
		return err
	}
	r.keys, r.deletions, r.whole, r.wholeBytes = r.keys[:0], r.deletions[:0], 0, 0
	return nil
}

// deleteEach stages point deletions, whose keys begin at an offset in deletionRun.keys.
func (c *collector) deleteEach(list []deletion, at int) error {
	for _, g := range list {
		// The size helps the engine prioritize compactions.
		if err := c.batch.DeleteSized(c.pending.keys[at:g.end], g.size, nil); err != nil {
			return err
		}
		at = g.end
	}
	return nil
}
