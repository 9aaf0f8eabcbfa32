package mvcc

import (
	"bytes"
	"fmt"

	"github.com/cespare/xxhash/v2"
	"github.com/cockroachdb/pebble/v2"

	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// Stats holds the statistics of a span, or a change to them. Byte counts cover encoded keys and
// values with their headers, before compression.
type Stats struct {
	// Keys counts keys whose newest version is a value.
	Keys int64
	// Versions counts all versions, tombstones included.
	Versions int64
	// Tombstones counts versions that are tombstones.
	Tombstones int64
	// KeyBytes and ValueBytes cover all versions.
	KeyBytes, ValueBytes int64
	// LiveBytes is the size of all newest versions that are not tombstones.
	LiveBytes int64
	// Intents counts transaction locks and commit records, which no other field includes.
	Intents int64
	// GarbageBytes is the size of all shadowed versions and all tombstones, that is, of everything
	// that is not live.
	GarbageBytes int64
	// Expiring counts the versions that have an expiry. It includes shadowed ones, so that it is
	// exact even if a write guesses the version that it replaces.
	Expiring int64
}

// MarkEstimated records that Keys, LiveBytes and GarbageBytes rest on a guess of the version that a
// write replaced. It adds one byte of garbage that the size does not include. The mark is thus part
// of the sum: it needs no stored field, it follows the error through splits and merges, and a
// correction removes exactly the marks of the writes that it covers.
func (s *Stats) MarkEstimated() { s.GarbageBytes++ }

// Estimated reports whether Keys, LiveBytes and GarbageBytes are estimates, which may even be
// negative. The other fields are always exact.
func (s Stats) Estimated() bool { return s.LiveBytes+s.GarbageBytes != s.KeyBytes+s.ValueBytes }

// MayHaveGarbage reports whether the span has garbage, or may have some that the estimates miss.
func (s Stats) MayHaveGarbage() bool { return s.GarbageBytes > 0 || s.Estimated() }

// withLive returns s with its estimates replaced, given the number and size of the live versions.
func (s Stats) withLive(keys, bytes int64) Stats {
	s.Keys, s.LiveBytes, s.GarbageBytes = keys, bytes, s.KeyBytes+s.ValueBytes-bytes
	return s
}

// Delta is a write's effect on the statistics and the fingerprint. The fingerprint is the sum (mod
// 2^64) of one hash per version, over its engine key and value, so deltas can be added in any
// order.
type Delta struct {
	Stats       Stats
	Fingerprint uint64
}

// Matches reports whether d, a sum of deltas, agrees with the result of Compute in every field that
// is not an estimate.
func (d Delta) Matches(computed Delta) bool {
	if d.Stats.Estimated() {
		d.Stats = d.Stats.withLive(computed.Stats.Keys, computed.Stats.LiveBytes)
	}
	return d == computed
}

// Add adds o to d.
func (d *Delta) Add(o Delta) { d.combine(o, 1) }

// Sub subtracts o from d, for example when part of a span is split off.
func (d *Delta) Sub(o Delta) { d.combine(o, -1) }

func (d *Delta) combine(o Delta, sign int64) {
	s := &d.Stats
	s.Keys += sign * o.Stats.Keys
	s.Versions += sign * o.Stats.Versions
	s.Tombstones += sign * o.Stats.Tombstones
	s.KeyBytes += sign * o.Stats.KeyBytes
	s.ValueBytes += sign * o.Stats.ValueBytes
	s.LiveBytes += sign * o.Stats.LiveBytes
	s.Intents += sign * o.Stats.Intents
	s.GarbageBytes += sign * o.Stats.GarbageBytes
	s.Expiring += sign * o.Stats.Expiring
	d.Fingerprint += uint64(sign) * o.Fingerprint
}

// Proto returns s in its stored and wire form.
func (s Stats) Proto() *metapb.RangeStats {
	return &metapb.RangeStats{
		Keys:         s.Keys,
		Versions:     s.Versions,
		Tombstones:   s.Tombstones,
		KeyBytes:     s.KeyBytes,
		ValueBytes:   s.ValueBytes,
		LiveBytes:    s.LiveBytes,
		Intents:      s.Intents,
		GarbageBytes: s.GarbageBytes,
		Expiring:     s.Expiring,
	}
}

// StatsFromProto is the inverse of Proto; nil gives zero.
func StatsFromProto(p *metapb.RangeStats) Stats {
	return Stats{
		Keys:         p.GetKeys(),
		Versions:     p.GetVersions(),
		Tombstones:   p.GetTombstones(),
		KeyBytes:     p.GetKeyBytes(),
		ValueBytes:   p.GetValueBytes(),
		LiveBytes:    p.GetLiveBytes(),
		Intents:      p.GetIntents(),
		GarbageBytes: p.GetGarbageBytes(),
		Expiring:     p.GetExpiring(),
	}
}

// add updates s for a new version that becomes its key's newest.
func (s *Stats) add(v *Version, keyBytes, valueBytes int64) {
	s.Versions++
	s.KeyBytes += keyBytes
	s.ValueBytes += valueBytes
	if v.Expiry > 0 {
		s.Expiring++
	}
	if v.Tombstone {
		s.Tombstones++
		s.GarbageBytes += keyBytes + valueBytes
		return
	}
	s.Keys++
	s.LiveBytes += keyBytes + valueBytes
}

func (s *Stats) shadow(keyBytes, valueBytes int64) {
	s.Keys--
	s.LiveBytes -= keyBytes + valueBytes
	s.GarbageBytes += keyBytes + valueBytes
}

// collected updates s for a version that garbage collection has removed.
func (s *Stats) collected(v *Version, keyBytes, valueBytes int64) {
	s.Versions--
	s.KeyBytes -= keyBytes
	s.ValueBytes -= valueBytes
	s.GarbageBytes -= keyBytes + valueBytes
	if v.Expiry > 0 {
		s.Expiring--
	}
	if v.Tombstone {
		s.Tombstones--
	}
}

// fingerprint hashes one version. The key's hash seeds the value's hash. If the two were added
// instead, swapping the values of two keys would not change the sum.
func fingerprint(engineKey, value []byte) uint64 {
	var d xxhash.Digest
	d.ResetWithSeed(xxhash.Sum64(engineKey))
	_, _ = d.Write(value) // never fails
	return d.Sum64()
}

// Compute returns the statistics and fingerprint of the internal keys in [start, end) by reading
// all their versions. An empty end means unbounded. If both bounds are set, it includes transaction
// locks and records. Splits use it for the right-hand range, and tests use it to check the deltas.
func Compute(r Reader, start, end []byte) (Delta, error) {
	it, err := newPebbleIterator(r, start, end, nil)
	if err != nil {
		return Delta{}, err
	}
	d, err := compute(it)
	if closeErr := it.Close(); err == nil {
		err = closeErr
	}
	if err == nil && len(start) > 0 && len(end) > 0 {
		var beside Delta
		beside, err = computeTxns(r, start, end)
		d.Add(beside)
	}
	if err != nil {
		return Delta{}, fmt.Errorf("compute statistics: %w", err)
	}
	return d, nil
}

// Recount returns the statistics s of [start, end) with exact values in place of their estimates.
// It is cheaper than Compute, because it reads only the newest version of each key.
func Recount(r Reader, start, end []byte, s Stats) (Stats, error) {
	it, err := newPebbleIterator(r, start, end, nil)
	if err != nil {
		return Stats{}, err
	}
	var keys, bytes int64
	for ok := it.First(); ok; ok = it.NextPrefix() {
		var e entry
		if e, err = currentEntry(it); err != nil {
			break
		}
		if !e.version.Tombstone {
			keys++
			bytes += e.keyBytes + e.valueBytes
		}
	}
	if closeErr := it.Close(); err == nil {
		err = closeErr // includes any iteration error
	}
	if err != nil {
		return Stats{}, fmt.Errorf("count live keys: %w", err)
	}
	return s.withLive(keys, bytes), nil
}

func compute(it *pebble.Iterator) (d Delta, err error) {
	var previous []byte // key of the previous version, which shadows this one if equal
	seen := false
	for it.First(); it.Valid(); it.Next() {
		e, err := currentEntry(it)
		if err != nil {
			return Delta{}, err
		}
		d.Stats.add(&e.version, e.keyBytes, e.valueBytes)
		if seen && bytes.Equal(e.key, previous) && !e.version.Tombstone {
			d.Stats.shadow(e.keyBytes, e.valueBytes)
		}
		d.Fingerprint += e.fingerprint()
		previous, seen = append(previous[:0], e.key...), true
	}
	return d, it.Error()
}
