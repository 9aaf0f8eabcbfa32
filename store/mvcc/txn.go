package mvcc

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/cockroachkvs"
	"github.com/cockroachdb/pebble/v2/sstable"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/store/mvcc/gaps"
)

// A multi-range transaction uses two-phase commit, and stores two kinds of records until it is
// resolved:
//
//	04 key 00                                lock: the prepared write to the key
//	04 key 00 client(8) sequence(8) 01 12    shared lock: a prepared addition to the key
//	03 key 00 client(8) sequence(8) 01 12    commit record: the outcome, at the anchor key
//
//	lock     format(1) at(8) anchor(bytes) version (as written by AppendValue)
//	record   format(1) at(8) outcome(1) others(uvarint count, then bytes each)
//
// A lock that is staged or has a TTL is in format 2. It has three more fields before the version:
// staged(1) ttl(uvarint) others. A shared lock is in format 3, which adds committedAt(uvarint) to
// those.
//
// Each has its own key space (LockSpace, RecordSpace), so readers of versions never see them, and
// both move with their key when a range splits. Integers are big endian. The statistics count them
// as Intents, and the fingerprint covers them.
const (
	RecordSpace = 0x03
	LockSpace   = 0x04

	txnFormat    = 1
	stagedFormat = 2
	sharedFormat = 3
	recordKind   = 1  // other values are unused
	recordLen    = 18 // bytes for the client, sequence, kind and trailing length byte
	recordSuffix = 1 + recordLen
)

// Lock is a transaction's lock on a key, with the version to be written if the transaction commits.
type Lock struct {
	Key []byte
	// At is the timestamp at which the key was locked. The version will be at or above it.
	At hlc.Timestamp
	// Anchor is the key at which the transaction's commit record is stored.
	Anchor []byte
	// Version carries the transaction's write ID. Its Timestamp is not set.
	Version Version
	// TTL, if not 0, replaces the version's expiry with one that counts from the commit.
	TTL kv.Lifetime
	// Staged is set if the lock counts for a parallel commit. The anchor's lock then has Others,
	// the first key of each other lock request.
	Staged bool
	Others [][]byte
	// Shared is set if the lock is for an addition, and other additions may lock the key too. The
	// value of Version is then the delta. CommittedAt is set if the addition has committed, but an
	// undecided one may still precede it.
	Shared      bool
	CommittedAt hlc.Timestamp

	hash uint64 // contribution to the fingerprint
}

// VersionAt returns the version that the lock becomes if its transaction commits at ts.
func (l *Lock) VersionAt(ts hlc.Timestamp) Version {
	v := l.Version
	if v.Timestamp = ts; l.TTL != 0 {
		v.Expiry = l.TTL.Expiry(ts)
	}
	return v
}

// Record is a transaction's commit record, which holds its outcome.
type Record struct {
	Anchor    []byte
	Identity  kv.Identity // client and sequence
	Committed bool
	// At is the commit timestamp, or the time at which the transaction was aborted.
	At hlc.Timestamp
	// Others holds one locked key from each other range in which the transaction has locks.
	Others [][]byte

	hash uint64
}

func (l *Lock) engineKey() []byte {
	if l.Shared {
		return txnKey(LockSpace, l.Key, l.Version.Identity)
	}
	return spaceKey(LockSpace, l.Key)
}

// PutLock writes a lock to b. REQUIRES: the key is not locked, or the lock and all others on the
// key are shared and of different transactions.
func PutLock(b *pebble.Batch, l *Lock) (Delta, error) {
	k := l.engineKey()
	raw := binary.BigEndian.AppendUint64([]byte{txnFormat}, uint64(l.At))
	raw = appendString(raw, l.Anchor)
	if l.Staged || l.TTL != 0 || l.Shared {
		raw[0] = stagedFormat
		raw = binary.AppendUvarint(append(raw, flagByte(l.Staged)), uint64(l.TTL))
		raw = appendList(raw, l.Others)
	}
	if l.Shared {
		raw[0] = sharedFormat
		raw = binary.AppendUvarint(raw, uint64(l.CommittedAt))
	}
	raw = AppendValue(raw, l.Version)
	l.hash = fingerprint(k, raw)
	return Delta{Stats: Stats{Intents: 1}, Fingerprint: l.hash}, b.Set(k, raw, nil)
}

// DeleteLock deletes a lock that PutLock wrote or Txns has read.
func DeleteLock(b *pebble.Batch, l *Lock) (Delta, error) {
	d := Delta{Stats: Stats{Intents: -1}, Fingerprint: -l.hash}
	return d, b.Delete(l.engineKey(), nil)
}

// PutRecord writes a commit record to b. REQUIRES: the transaction has no record yet.
func PutRecord(b *pebble.Batch, r *Record) (Delta, error) {
	k := recordKey(r)
	raw := binary.BigEndian.AppendUint64([]byte{txnFormat}, uint64(r.At))
	raw = appendList(append(raw, flagByte(r.Committed)), r.Others)
	r.hash = fingerprint(k, raw)
	return Delta{Stats: Stats{Intents: 1}, Fingerprint: r.hash}, b.Set(k, raw, nil)
}

// DeleteRecord deletes a record that PutRecord wrote or Txns has read.
func DeleteRecord(b *pebble.Batch, r *Record) (Delta, error) {
	d := Delta{Stats: Stats{Intents: -1}, Fingerprint: -r.hash}
	return d, b.Delete(recordKey(r), nil)
}

// spaceKey returns the unversioned engine key for key in the given key space.
func spaceKey(space byte, key []byte) []byte {
	k := make([]byte, 0, 1+len(key)+recordSuffix)
	return append(append(append(k, space), key...), sentinel)
}

func recordKey(r *Record) []byte { return txnKey(RecordSpace, r.Anchor, r.Identity) }

// txnKey returns the engine key of what one transaction stores for a key.
func txnKey(space byte, key []byte, id kv.Identity) []byte {
	k := spaceKey(space, key)
	k = binary.BigEndian.AppendUint64(k, id.Client)
	k = binary.BigEndian.AppendUint64(k, id.Sequence)
	return append(k, recordKind, recordLen)
}

func appendString(dst, s []byte) []byte {
	return append(binary.AppendUvarint(dst, uint64(len(s))), s...)
}

func appendList(dst []byte, list [][]byte) []byte {
	dst = binary.AppendUvarint(dst, uint64(len(list)))
	for _, s := range list {
		dst = appendString(dst, s)
	}
	return dst
}

func flagByte(set bool) byte {
	if set {
		return 1
	}
	return 0
}

// Txns reads the locks and commit records of the keys in [start, end), in key order.
func Txns(r Reader, start, end []byte) (locks []Lock, records []Record, err error) {
	err = eachOfSpace(r, LockSpace, start, end, func(key, raw []byte) error {
		l, err := decodeLock(key, raw)
		locks = append(locks, l)
		return err
	})
	if err != nil {
		return nil, nil, err
	}
	err = eachOfSpace(r, RecordSpace, start, end, func(key, raw []byte) error {
		rec, err := decodeRecord(key, raw)
		records = append(records, rec)
		return err
	})
	return locks, records, err
}

// eachOfSpace visits a space's entries for the keys in [start, end). The slices passed to visit are
// valid only during the call.
func eachOfSpace(
	r Reader, space byte, start, end []byte, visit func(engineKey, raw []byte) error,
) error {
	it, err := r.NewIter(&pebble.IterOptions{
		LowerBound: spaceKey(space, start), UpperBound: spaceKey(space, end),
		KeyTypes: pebble.IterKeyTypePointsOnly,
	})
	if err != nil {
		return fmt.Errorf("read locks and records: %w", err)
	}
	for ok := it.First(); ok && err == nil; ok = it.Next() {
		var raw []byte
		if raw, err = it.ValueAndErr(); err == nil {
			err = visit(it.Key(), raw)
		}
	}
	if err == nil {
		err = it.Error()
	}
	if closeErr := it.Close(); err == nil {
		err = closeErr
	}
	if err != nil {
		return fmt.Errorf("read locks and records: %w", err)
	}
	return nil
}

func decodeLock(engineKey, raw []byte) (l Lock, err error) {
	n := len(engineKey) - 1
	if l.Shared = len(raw) > 0 && raw[0] == sharedFormat; l.Shared {
		n -= recordLen
	}
	if n < 1 || engineKey[n] != sentinel {
		return l, fmt.Errorf("%w: malformed lock key", ErrCorrupt)
	}
	at, rest, ok := txnHeader(bytes.Clone(raw), sharedFormat)
	if ok {
		l.Anchor, rest, ok = cutString(rest)
	}
	if ok && raw[0] >= stagedFormat {
		rest, ok = l.decodeStaging(rest)
	}
	if ok && l.Shared {
		var committed uint64
		committed, rest, ok = uvarint(rest)
		l.CommittedAt = hlc.Timestamp(committed)
	}
	if !ok {
		return l, fmt.Errorf("%w: malformed lock of %d bytes", ErrCorrupt, len(raw))
	}
	l.Key, l.At, l.hash = bytes.Clone(engineKey[1:n]), at, fingerprint(engineKey, raw)
	if l.Version, err = DecodeValue(rest); err != nil || !l.Shared {
		return l, err
	}
	if _, ok = kv.Sum(nil, l.Version.Value); !ok || !bytes.Equal(engineKey, l.engineKey()) {
		return l, fmt.Errorf("%w: malformed shared lock of %d bytes", ErrCorrupt, len(raw))
	}
	return l, nil
}

// decodeStaging reads the fields that format 2 adds.
func (l *Lock) decodeStaging(data []byte) (rest []byte, ok bool) {
	var ttl uint64
	if l.Staged, rest, ok = cutFlag(data); ok {
		ttl, rest, ok = uvarint(rest)
	}
	if l.TTL = kv.Lifetime(ttl); ok {
		l.Others, rest, ok = cutList(rest)
	}
	return rest, ok
}

func decodeRecord(engineKey, raw []byte) (r Record, err error) {
	n := len(engineKey) - recordSuffix
	if n < 1 || engineKey[n] != sentinel || engineKey[len(engineKey)-1] != recordLen ||
		engineKey[len(engineKey)-2] != recordKind {
		return r, fmt.Errorf("%w: malformed transaction record key", ErrCorrupt)
	}
	r.Anchor, r.hash = bytes.Clone(engineKey[1:n]), fingerprint(engineKey, raw)
	r.Identity.Client = binary.BigEndian.Uint64(engineKey[n+1:])
	r.Identity.Sequence = binary.BigEndian.Uint64(engineKey[n+9:])
	at, rest, ok := txnHeader(bytes.Clone(raw), txnFormat)
	if r.At = at; ok {
		r.Committed, rest, ok = cutFlag(rest)
	}
	if ok {
		r.Others, rest, ok = cutList(rest)
	}
	if !ok || len(rest) != 0 {
		return r, fmt.Errorf("%w: malformed transaction record of %d bytes", ErrCorrupt, len(raw))
	}
	return r, nil
}

func txnHeader(raw []byte, maxFormat byte) (at hlc.Timestamp, rest []byte, ok bool) {
	if len(raw) < 9 || raw[0] < txnFormat || raw[0] > maxFormat {
		return 0, nil, false
	}
	return hlc.Timestamp(binary.BigEndian.Uint64(raw[1:])), raw[9:], true
}

func cutFlag(data []byte) (set bool, rest []byte, ok bool) {
	if len(data) == 0 || data[0] > 1 {
		return false, nil, false
	}
	return data[0] == 1, data[1:], true
}

func cutList(data []byte) (list [][]byte, rest []byte, ok bool) {
	count, rest, ok := uvarint(data)
	for i := uint64(0); ok && i < count; i++ {
		var s []byte
		s, rest, ok = cutString(rest)
		list = append(list, s)
	}
	return list, rest, ok
}

func cutString(data []byte) (s, rest []byte, ok bool) {
	n, rest, ok := uvarint(data)
	if !ok || n > uint64(len(rest)) {
		return nil, nil, false
	}
	return rest[:n:n], rest[n:], true
}

// computeTxns returns the statistics and fingerprint of the locks and commit records in [start,
// end).
func computeTxns(r Reader, start, end []byte) (d Delta, err error) {
	for _, space := range [...]byte{RecordSpace, LockSpace} {
		err = eachOfSpace(r, space, start, end, func(key, raw []byte) error {
			d.Stats.Intents++
			d.Fingerprint += fingerprint(key, raw)
			return nil
		})
		if err != nil {
			return Delta{}, err
		}
	}
	return d, nil
}

// Newer reports whether any key in [start, end) has a version above ts. It may return a false
// positive for a version that has since been deleted. It skips the gaps of g, which may be nil.
func Newer(r Reader, start, end []byte, ts hlc.Timestamp, g *gaps.Reader) (bool, error) {
	filter := cockroachkvs.NewMVCCTimeIntervalFilter(uint64(ts)+1, uint64(hlc.MaxTimestamp)-1)
	p, err := newPebbleIterator(r, start, end, []sstable.BlockPropertyFilter{filter})
	if err != nil {
		return false, err
	}
	it, found := Iterator{it: p, gaps: g, walk: walk{start: start, end: end}}, false
	// Versions are sorted newest first, so only the first one of each key matters.
	for ok := it.first(ts); ok; {
		key, at, isVersion := DecodeKey(p.Key())
		if !isVersion {
			return false, errors.Join(ErrCorrupt, p.Close())
		}
		found = at > ts
		ok = !found && it.next(key, 0) // the filter hides keys, so this walk cannot find a gap
	}
	return found, p.Close() // includes any iteration error
}

// DeleteSpan deletes all keys in [start, end), with their locks and records.
func DeleteSpan(b *pebble.Batch, start, end []byte) error {
	return errors.Join(
		b.DeleteRange(AppendKey(nil, start, 0), AppendKey(nil, end, 0), nil),
		b.DeleteRange(spaceKey(LockSpace, start), spaceKey(LockSpace, end), nil),
		b.DeleteRange(spaceKey(RecordSpace, start), spaceKey(RecordSpace, end), nil),
	)
}
