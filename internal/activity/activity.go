// Package activity keeps a node's in-memory records of its clients' requests, and serves them as
// activitypb.Requests.
//
//   - rates.go: an hour of request counts, errors and latencies, in intervals of two seconds
//   - hotkeys.go: the hottest keys, from a sample of the requests
//   - contention.go: the keys on which commits wait or conflict
//   - slow.go: the slow-request log
//   - clients.go: the connected clients
//   - users.go: the traffic of each user, including that of connections that have just closed
//   - service.go: the gRPC service, which redacts what a caller may not see
//
// Packages kvservice and etcd report the requests, and leave out those that nodes send. An ordinary
// request takes no lock, allocates nothing and reads no clock here. Each record has a fixed limit,
// and together they need less than 20 MiB.
//
// The package imports nothing else of the server.
//
// # Limits
//
// These take at most 32 MiB on a node: 12 MiB for events and load by range, and 20 MiB for the
// rest. Keys are cut to 256 bytes.
//
//   - Rates and latencies: One hour, in steps of 2 s. The oldest step is dropped.
//   - Hot keys: 3,584 keys, and 64 to 128 samples per second. The colder half is dropped, and fewer
//     accesses are sampled.
//   - Contended keys: 512. The less contended half is dropped.
//   - Slow requests (--slow-request): The latest 2,048, and 32 per second. Others are only counted,
//     unless they took twice as long as all in that second.
//   - Clients: 16,384 connections, of which 4,096 have names; a report lists each node's busiest
//     1,000. Further ones share the entry (others).
//   - Load by range: Ten minutes in steps of 10 s, and one hour in steps of a minute; 256 spans per
//     step, with 24 KiB of bounds. Cold neighbours are merged.
//   - Events: The latest 500 of each kind, with 512 bytes of text. The oldest of that kind is
//     dropped.
//   - Bursts of events: 10 elections, splits, merges or moves, or 50 of another kind; then one
//     every 5 s. Similar events are summarized.
//   - A node's answer to top, hot, slow, clients or events: 900 ms. The report names the node as
//     missing.
package activity

import (
	"bytes"
	"context"
	"crypto/sha256"
	"encoding/binary"
	"strings"
	"time"

	"github.com/flotilla-kv/flotilla/internal/cpustat"
	"github.com/flotilla-kv/flotilla/internal/histogram"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/activitypb"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

const (
	// tickEvery is the resolution of the rates.
	tickEvery = 2 * time.Second
	// maxKeyBytes is the length to which keys are truncated.
	maxKeyBytes = 256
	// maxTextBytes is the length to which user names and addresses are truncated.
	maxTextBytes = 64
)

// Config configures a Recorder. All fields are optional.
type Config struct {
	Self ids.NodeID
	// SlowRequest is the duration from which a request is logged. If it is not positive, none is.
	SlowRequest time.Duration
	// Now is a monotonic clock. The default is the time since New.
	Now func() time.Duration
	// Wall returns the time in Unix milliseconds. The default is the system's clock.
	Wall func() int64
	// Fsyncs and CPU return totals since the process started.
	Fsyncs func() histogram.Reading
	CPU    func() time.Duration
	// Resources is called by Run at the end of each interval.
	Resources func() Resources
	// RangeOf returns the range of an internal key, or 0 if the node has no replica of it.
	RangeOf func(key []byte) ids.RangeID
}

// Resources holds a node's other measurements of one interval.
type Resources struct {
	Denied                 cpustat.Usage
	Memory, CompactionDebt uint64 // in bytes, at the end
}

// Recorder holds a node's records. It is safe for concurrent use.
type Recorder struct {
	cfg       Config
	epoch     time.Time
	rates     rates
	hot       hotKeys
	contended contendedKeys
	slow      slowLog
	clients   clients
}

// New returns an empty recorder. Call Run to measure rates.
func New(cfg Config) *Recorder {
	if cfg.Wall == nil {
		cfg.Wall = func() int64 { return time.Now().UnixMilli() }
	}
	if cfg.Fsyncs == nil {
		cfg.Fsyncs = func() histogram.Reading { return histogram.Reading{} }
	}
	if cfg.CPU == nil {
		cfg.CPU = func() time.Duration { return 0 }
	}
	if cfg.Resources == nil {
		cfg.Resources = func() Resources { return Resources{} }
	}
	if cfg.RangeOf == nil {
		cfg.RangeOf = func([]byte) ids.RangeID { return 0 }
	}
	return &Recorder{cfg: cfg, epoch: time.Now()}
}

// Now reads the monotonic clock on which requests and their stages are timed.
func (r *Recorder) Now() time.Duration {
	if r.cfg.Now != nil {
		return r.cfg.Now()
	}
	return time.Since(r.epoch)
}

// Time converts a reading of Now to a time.
func (r *Recorder) Time(now time.Duration) time.Time { return r.epoch.Add(now) }

// Run closes an interval at each multiple of tickEvery on the wall clock, so that the intervals of
// all nodes line up, until ctx is done.
func (r *Recorder) Run(ctx context.Context) error {
	r.tick()
	for {
		wait := tickEvery - time.Duration(r.cfg.Wall()%tickEvery.Milliseconds())*time.Millisecond
		if wait < tickEvery/10 { // the timer has fired slightly early by the wall clock
			wait += tickEvery
		}
		select {
		case <-ctx.Done():
			return nil
		case <-time.After(wait):
			r.tick()
		}
	}
}

func (r *Recorder) tick() {
	now := r.Now()
	t := totals{at: now, cpu: r.cfg.CPU(), fsyncs: latencyOf(r.cfg.Fsyncs())}
	t.bytesIn, t.bytesOut = r.clients.tick(now)
	t.resources = r.cfg.Resources()
	r.rates.tick(t, r.cfg.Wall())
	r.hot.tick(now)
	r.contended.tick(now)
}

// key is a user's key as the records keep it.
type key struct {
	keyspace string // empty for a native key
	prefix   []byte // the first maxKeyBytes
	length   uint32
	hash     uint64
}

// newKey copies what it keeps, so that a record never pins a request's memory.
func newKey(keyspace string, whole []byte, hash uint64) key {
	return key{
		keyspace: strings.Clone(keyspace), length: uint32(len(whole)), hash: hash,
		prefix: bytes.Clone(whole[:min(len(whole), maxKeyBytes)]),
	}
}

// hashKey is the same on all nodes, and cryptographic so that no user can pass off their requests
// as those for another's key.
func hashKey(keyspace string, whole []byte) uint64 {
	var text [sha256.Size + kv.MaxKeyspaceName]byte
	sum := sha256.Sum256(whole)
	if keyspace != "" {
		sum = sha256.Sum256(append(append(text[:0], sum[:]...), keyspace...))
	}
	return binary.BigEndian.Uint64(sum[:])
}

// internal returns the key by which k is routed.
func (k *key) internal() []byte {
	if k.keyspace != "" {
		return kv.KeyspaceHead(k.keyspace)
	}
	return kv.UserKey(nil, k.prefix)
}

func (k *key) proto() *activitypb.Key {
	return &activitypb.Key{Keyspace: k.keyspace, Key: k.prefix, Length: k.length, Hash: k.hash}
}

// clip returns a bounded copy of s that a protobuf string can hold.
func clip(s string) string {
	return strings.Clone(strings.ToValidUTF8(s[:min(len(s), maxTextBytes)], "?"))
}
