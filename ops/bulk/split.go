package bulk

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/internal/defaults"
	"github.com/flotilla-kv/flotilla/ops"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

const (
	// splitBytes is how much of a load goes into one range. It leaves room for later writes before
	// a range of the default size splits again.
	splitBytes = defaults.RangeSize / 2
	// versionBytes is about what a range's size counts for a row besides its key and value.
	versionBytes = 11
	// stickyFor is how long the new ranges are safe from merges while they wait for their rows.
	stickyFor = 6 * time.Hour

	// A SplitSampler starts with one sample per firstSampleBytes, and halves the rate whenever it
	// has maxSamples. It truncates keys to maxSampleKey bytes.
	firstSampleBytes = 64 << 10
	maxSamples       = 1 << 15
	maxSampleKey     = 512
	// A part may begin early by its size divided by separatorShare, for a shorter boundary.
	separatorShare = 32
)

// Split prepares for a large load. It splits ranges at the given keys and starts to scatter them,
// which is cheap while they are empty. Each request may take up to timeout, if that is not 0.
//
// The keys are hints. Split ignores those that are not user keys, those with a range boundary
// nearby, and those that a range refuses. It does not wait for the scatter: a load fills the ranges
// in key order, so most of them move before it arrives.
func Split(ctx context.Context, c *client.Client, keys [][]byte, timeout time.Duration) error {
	keys = slices.DeleteFunc(slices.Clone(keys), func(key []byte) bool {
		return len(key) < 2 || key[0] != kv.UserPrefix || len(key) > kv.MaxKeyBytes+1
	})
	slices.SortFunc(keys, bytes.Compare)
	if keys = slices.CompactFunc(keys, bytes.Equal); len(keys) == 0 {
		return nil
	}
	conn := ops.Conn{Client: c, Timeout: timeout}
	start, end := keys[0], append(slices.Clip(keys[len(keys)-1]), 0)
	list, err := ops.Call(ctx, conn, adminpb.AdminClient.ListRanges,
		&adminpb.ListRangesRequest{Start: start, End: end})
	if err != nil {
		return fmt.Errorf("list ranges: %w", err)
	}
	var bounds [][]byte
	for _, r := range list.GetRanges() {
		bounds = append(bounds, r.GetDescriptor_().GetStart())
	}
	keys = withoutNearBounds(keys, bounds)
	// In descending order, no split waits for the election in the range that the last one created,
	// and existing data is read only once.
	sticky := uint64(stickyFor.Milliseconds())
	for _, key := range slices.Backward(keys) {
		_, err := ops.Call(ctx, conn, adminpb.AdminClient.SplitRange,
			&adminpb.SplitRangeRequest{Key: key, StickyMillis: &sticky})
		if err != nil && !errors.Is(err, client.ErrConflict) {
			return fmt.Errorf("split a range: %w", err)
		}
	}
	if len(keys) > 0 {
		// The error does not matter: without a scatter, the driver balances the ranges later.
		span := &adminpb.Scatter{Start: start, End: end}
		_, _ = ops.Call(ctx, conn, adminpb.AdminClient.Operate, &adminpb.OperateRequest{
			What: &adminpb.OperateRequest_Scatter{Scatter: span},
		})
	}
	return nil
}

// withoutNearBounds returns the sorted keys that have no range boundary at them, or between them
// and a neighbor. A load over existing data, or a repeated load, thus adds no ranges.
func withoutNearBounds(keys, bounds [][]byte) (needed [][]byte) {
	slices.SortFunc(bounds, bytes.Compare)
	for i, key := range keys {
		at, found := slices.BinarySearchFunc(bounds, key, bytes.Compare)
		below := i > 0 && at > 0 && bytes.Compare(bounds[at-1], keys[i-1]) > 0
		above := i+1 < len(keys) && at < len(bounds) && bytes.Compare(bounds[at], keys[i+1]) < 0
		if !found && !below && !above {
			needed = append(needed, key)
		}
	}
	return needed
}

// SplitSampler chooses the keys for Split from rows in any order, in bounded memory. The zero value
// is ready to use.
type SplitSampler struct {
	samples  [][]byte
	halvings int
	pending  int64 // bytes since the last sample
}

func (s *SplitSampler) sampleBytes() int64 { return firstSampleBytes << s.halvings }

// Add accounts for a row.
func (s *SplitSampler) Add(key []byte, valueBytes int) {
	s.pending += int64(len(key) + valueBytes + versionBytes)
	for s.pending >= s.sampleBytes() {
		s.pending -= s.sampleBytes()
		s.samples = append(s.samples, bytes.Clone(key[:min(len(key), maxSampleKey)]))
		if len(s.samples) == maxSamples {
			s.samples, s.halvings = s.every(2), s.halvings+1
		}
	}
}

// Keys returns keys that divide the rows into parts of about half the default range size. It
// returns none for a small load.
func (s *SplitSampler) Keys() [][]byte {
	stride := int(max(splitBytes/s.sampleBytes(), 1))
	keys := s.every(stride)
	for i, key := range keys {
		at, _ := slices.BinarySearchFunc(s.samples, key, bytes.Compare)
		keys[i] = kv.Separator(s.samples[max(at-1-stride/separatorShare, 0)], key)
	}
	if len(keys) > 0 && len(s.samples)%stride < stride/2 {
		keys = keys[:len(keys)-1] // the last part would be small
	}
	return keys
}

// every returns every nth sample in key order.
func (s *SplitSampler) every(n int) (keys [][]byte) {
	slices.SortFunc(s.samples, bytes.Compare)
	for i := n - 1; i < len(s.samples); i += n {
		keys = append(keys, s.samples[i])
	}
	return keys
}
