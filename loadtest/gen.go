package loadtest

import (
	"encoding/binary"
	"fmt"
	"math/rand/v2"
	"strconv"
	"sync"
	"sync/atomic"
)

// Distribution determines how records are chosen.
type Distribution string

// Supported distributions.
const (
	// Uniform chooses every loaded record with equal probability.
	Uniform Distribution = "uniform"
	// Zipfian sends most requests to a few records, scattered over the loaded ones. It never
	// chooses records inserted by the run.
	Zipfian Distribution = "zipfian"
	// Latest sends most requests to the most recently inserted records.
	Latest Distribution = "latest"
)

// chooser chooses records for one client. Not safe for concurrent use.
type chooser struct {
	distribution Distribution
	loaded       uint64
	present      *inserts
	zipf         zipf
	zipfOver     uint64 // the record count that zipf was built for
}

func newChooser(d Distribution, loaded uint64, present *inserts) chooser {
	return chooser{distribution: d, loaded: loaded, present: present,
		zipf: newZipf(loaded, zipfTheta), zipfOver: loaded}
}

// next returns the index of a record.
func (c *chooser) next(r *rand.Rand) uint64 {
	switch c.distribution {
	case Zipfian:
		return mix(c.zipf.rank(r)) % c.loaded
	case Latest:
		n := c.present.contiguous()
		if n != c.zipfOver {
			c.zipf, c.zipfOver = newZipf(n, zipfTheta), n
		}
		return n - 1 - c.zipf.rank(r)
	default:
		return r.Uint64N(c.loaded)
	}
}

// inserts allocates indexes for new records and tracks the contiguous prefix of finished inserts.
// It is safe for concurrent use.
type inserts struct {
	next  atomic.Uint64
	below atomic.Uint64 // every insert with a lower index has finished
	mu    struct {
		sync.Mutex
		ahead map[uint64]struct{} // finished out of order
	}
}

func newInserts(from uint64) *inserts {
	i := &inserts{}
	i.next.Store(from)
	i.below.Store(from)
	i.mu.ahead = make(map[uint64]struct{})
	return i
}

func (i *inserts) take() uint64       { return i.next.Add(1) - 1 }
func (i *inserts) contiguous() uint64 { return i.below.Load() }

// finished records the end of an insert. Failed inserts count too, or the Latest distribution would
// stop advancing.
func (i *inserts) finished(index uint64) {
	i.mu.Lock()
	defer i.mu.Unlock()
	i.mu.ahead[index] = struct{}{}
	below := i.below.Load()
	for {
		if _, ok := i.mu.ahead[below]; !ok {
			break
		}
		delete(i.mu.ahead, below)
		below++
	}
	i.below.Store(below)
}

// keyspace maps record indexes to keys.
type keyspace struct {
	prefix  string
	ordered bool
}

const (
	hashedDigits  = 16 // hexadecimal
	orderedDigits = 12 // decimal
)

// append appends a record's key. Hashed keys spread consecutive records over all ranges; ordered
// keys keep them adjacent.
func (k keyspace) append(dst []byte, index uint64) []byte {
	return k.appendNumbered(dst, k.number(index))
}

// number returns the number in a record's key. Keys sort by this number.
func (k keyspace) number(index uint64) uint64 {
	if k.ordered {
		return index
	}
	return mix(index)
}

// KeyNumber returns the number in a record's hashed key.
func KeyNumber(record uint64) uint64 { return keyspace{}.number(record) }

// AppendKey appends the hashed key with the given prefix and number.
func AppendKey(dst []byte, prefix string, number uint64) []byte {
	return keyspace{prefix: prefix}.appendNumbered(dst, number)
}

func (k keyspace) appendNumbered(dst []byte, number uint64) []byte {
	if k.ordered {
		return appendPadded(append(dst, k.prefix...), number, 10, orderedDigits)
	}
	return appendPadded(append(dst, k.prefix...), number, 16, hashedDigits)
}

// matches reports whether a key has the format of a record key.
func (k keyspace) matches(key []byte) bool {
	digits := hashedDigits
	if k.ordered {
		digits = orderedDigits
	}
	return len(key) == len(k.prefix)+digits && string(key[:len(k.prefix)]) == k.prefix
}

func appendPadded(dst []byte, x uint64, base, digits int) []byte {
	var buf [20]byte
	s := strconv.AppendUint(buf[:0], x, base)
	for range digits - len(s) {
		dst = append(dst, '0')
	}
	return append(dst, s...)
}

// bucketCount is the number of buckets used for a store without ranges.
const bucketCount = 16

// buckets divides the loaded records' keys into equal parts.
func (k keyspace) buckets(records uint64) []Range {
	all := make([]Range, bucketCount)
	for i := range all {
		var start []byte
		switch {
		case i == 0: // the first bucket has no lower bound
		case k.ordered:
			start = k.append(nil, uint64(i)*records/bucketCount)
		default:
			start = fmt.Appendf(nil, "%s%016x", k.prefix, uint64(i)<<60)
		}
		all[i] = Range{Start: start}
		if i > 0 {
			all[i-1].End = start
		}
	}
	return all
}

// fillValue fills value with random bytes, except for a suffix that stays zero. compressible is
// that suffix's fraction of the length, from 0 to 1.
func fillValue(r *rand.Rand, value []byte, compressible float64) {
	n := len(value) - int(float64(len(value))*compressible)
	for i := 0; i < n; i += 8 {
		var b [8]byte
		binary.LittleEndian.PutUint64(b[:], r.Uint64())
		copy(value[i:n], b[:])
	}
}
