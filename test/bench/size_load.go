package main

import (
	"bytes"
	"context"
	"encoding/binary"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/flotilla-kv/flotilla/client"
)

// Values have 1 to 4 KB, and are incompressible.
const minSizeValue, meanSizeValue = 1000, 2500

func sizeKey(record int) []byte { return fmt.Appendf(nil, "d/%010d", record) }

// sizeValue returns the value that a record has after a number of overwrites.
func sizeValue(record int, version uint32) []byte {
	r := rand.NewPCG(uint64(record), uint64(version))
	size := minSizeValue + int(r.Uint64()%(2*(meanSizeValue-minSizeValue)))
	value := binary.LittleEndian.AppendUint32(make([]byte, 0, size+8), version)
	for len(value) < size {
		value = binary.LittleEndian.AppendUint64(value, r.Uint64())
	}
	return value
}

// loadRecords writes the records in batches, as several ascending streams.
func loadRecords(ctx context.Context, c *client.Client, records int) error {
	const streams, batch = 8, 100
	group, ctx := errgroup.WithContext(ctx)
	for stream := range streams {
		group.Go(func() error {
			for next, end := stream*records/streams, (stream+1)*records/streams; next < end; {
				var ops []client.Op
				for ; len(ops) < batch && next < end; next++ {
					ops = append(ops, client.PutOp(sizeKey(next), sizeValue(next, 0)))
				}
				for _, result := range c.Batch(ctx, ops) {
					if result.Err != nil {
						return result.Err
					}
				}
			}
			return nil
		})
	}
	return group.Wait()
}

// verifiedLoad overwrites and reads random records at a fixed rate, and checks every value. Each
// record belongs to one worker, which therefore knows its version.
type verifiedLoad struct {
	client   *client.Client
	versions []atomic.Uint32 // the last acknowledged one of each record
	written  atomic.Int64    // bytes

	mu     sync.Mutex
	result loadResult
}

type loadResult struct {
	latencies []time.Duration // from when each request was due
	errors    []error         // failed requests and wrong values
}

// quantile returns a latency in milliseconds.
func (r loadResult) quantile(q float64) float64 {
	if slices.Sort(r.latencies); len(r.latencies) == 0 {
		return 0
	}
	return 1000 * r.latencies[int(q*float64(len(r.latencies)-1))].Seconds()
}

const (
	loadTimeout = 10 * time.Second
	// workerInterval is the time between the requests of one worker. Once they take longer, the
	// workers fall behind, and the latencies show their backlog and not the cluster's.
	workerInterval = 250 * time.Millisecond
)

// run returns when ctx has ended.
func (l *verifiedLoad) run(ctx context.Context, rate int) {
	var workers sync.WaitGroup
	gap := time.Second / time.Duration(rate)
	n := max(1, min(int(workerInterval/gap), len(l.versions)))
	for w := range n {
		workers.Go(func() {
			r := rand.New(rand.NewPCG(1, uint64(w)))
			due := time.Now().Add(time.Duration(w) * gap)
			for ; ctx.Err() == nil; due = due.Add(time.Duration(n) * gap) {
				time.Sleep(time.Until(due))
				record := r.IntN(len(l.versions)/n)*n + w
				err := l.request(ctx, record, r.IntN(2) == 0)
				l.mu.Lock()
				l.result.latencies = append(l.result.latencies, time.Since(due))
				if err != nil {
					l.result.errors = append(l.result.errors, err)
				}
				l.mu.Unlock()
			}
		})
	}
	workers.Wait()
}

func (l *verifiedLoad) request(ctx context.Context, record int, write bool) error {
	ctx, cancel := context.WithTimeout(ctx, loadTimeout)
	defer cancel()
	version := l.versions[record].Load()
	if !write {
		got, err := l.client.Get(ctx, sizeKey(record))
		if err != nil {
			return err
		}
		return l.check(record, version, got.Value)
	}
	value := sizeValue(record, version+1)
	_, err := l.client.Put(ctx, sizeKey(record), value)
	if err == nil {
		l.versions[record].Add(1)
		l.written.Add(int64(len(value)))
	}
	return err
}

// check verifies a value whose read began when the record had the version oldest.
func (l *verifiedLoad) check(record int, oldest uint32, value []byte) error {
	for version := oldest; version <= l.versions[record].Load()+1; version++ {
		if bytes.Equal(value, sizeValue(record, version)) {
			return nil
		}
	}
	return fmt.Errorf("wrong value for %s: got %d bytes, want version %d", sizeKey(record), len(value), oldest)
}

// scan checks that the store has the load's records, and no others.
func (l *verifiedLoad) scan(ctx context.Context) error {
	oldest, record := make([]uint32, len(l.versions)), 0
	for i := range oldest {
		oldest[i] = l.versions[i].Load()
	}
	for row, err := range l.client.Scan(ctx, nil, nil) {
		if err != nil {
			return err
		}
		if record == len(oldest) || !bytes.Equal(row.Key, sizeKey(record)) {
			return fmt.Errorf("the scan returned %s as row %d", row.Key, record)
		}
		if err := l.check(record, oldest[record], row.Value); err != nil {
			return err
		}
		record++
	}
	if record < len(oldest) {
		return fmt.Errorf("the scan returned %d of %d records", record, len(oldest))
	}
	return nil
}

// take returns the result since the last call.
func (l *verifiedLoad) take() (r loadResult) {
	l.mu.Lock()
	defer l.mu.Unlock()
	r, l.result = l.result, r
	return r
}
