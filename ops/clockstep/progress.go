package clockstep

import (
	"bytes"
	"context"
	"crypto/sha256"
	"encoding/binary"
	"encoding/json"
	"errors"
	"slices"
	"time"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/ops/record"
	"github.com/flotilla-kv/flotilla/placement/meta"
)

// A run moves the expiries in key order. Before each batch, it confirms its pause and stores a
// checkpoint in a restore marker, which tells later runs two things:
//
//   - Every expiry before the batch had been moved as of the checkpoint's version, because no TTL
//     could be written since the scan began.
//   - A key of the batch has been moved if it has the announced expiry.
//
// An expiry without such evidence is moved, so losing a checkpoint makes keys late, never early.
// Evidence is lacking if a later write kept the expiry and the checkpoint is older than the GC
// window, if keys share maxBound bytes with a bound, or if too many checkpoints fill the marker.
// A new TTL that ends in the very millisecond of the key's moved expiry counts as moved.
//
// The marker is written by compare-and-swap. A run that another has replaced can therefore only
// finish a batch that the other knows of. A cluster without expiries has no batch and gets no
// marker, which would raise its cluster version.
const (
	markerName = meta.ClockSyncMarker
	// maxBound is the length to which a checkpoint shortens keys.
	maxBound   = 1024
	digestSize = 8
)

// progress is the state in the marker. Fields may only be added.
type progress struct {
	// Destination is the prefix that package restore takes the marker to cover. No key has it.
	Destination []byte `json:"destination"`
	// Since is when the first run paused writes.
	Since client.Version `json:"since"`
	// Runs has the last checkpoint of each run, oldest first.
	Runs []checkpoint `json:"runs"`
}

type checkpoint struct {
	By time.Duration  `json:"by"`
	At client.Version `json:"at"`
	// First and Last bound the batch. Digests identifies its keys with their new expiries.
	First   []byte `json:"first"`
	Last    []byte `json:"last"`
	Digests []byte `json:"digests"`
}

func digest(key []byte, expires time.Time) []byte {
	both := binary.BigEndian.AppendUint64(slices.Clip(key), uint64(expires.UnixMilli()))
	sum := sha256.Sum256(both)
	return sum[:digestSize]
}

func (c checkpoint) announces(key []byte, expires time.Time) bool {
	return bytes.Contains(c.Digests, digest(key, expires))
}

// load reads the checkpoints of earlier runs. corrected is the time of the last correction.
func (s *step) load(ctx context.Context, paused client.Version, corrected int64) error {
	ctx, cancel := context.WithTimeout(ctx, s.timeout)
	defer cancel()
	m, err := record.New(s.c).Restore(ctx, markerName)
	if err != nil && !errors.Is(err, client.ErrNotFound) {
		return err
	}
	m.Name, m.Owner = markerName, s.owner
	s.holder, s.marked = record.NewHolder(s.conn(), m.Header), err == nil
	if s.earlier = unfinished(m, corrected); s.earlier == nil {
		s.earlier = &progress{Destination: []byte("\xff" + markerName), Since: paused}
	}
	for _, c := range s.earlier.Runs {
		if (c.By - s.by).Abs() <= sameStep {
			s.by = c.By
			break
		}
	}
	return nil
}

// unfinished returns a marker's progress, or nil if a step has since used up the added time.
func unfinished(marker record.Restore, corrected int64) *progress {
	var p progress
	if json.Unmarshal(marker.State, &p) != nil || corrected > p.Since.Time().UnixMilli() {
		return nil
	}
	return &p
}

// moved returns how far earlier runs have moved a row's expiry.
func (s *step) moved(ctx context.Context, row client.KeyValue) (by time.Duration, err error) {
	since := s.earlier.Since
	for _, c := range slices.Backward(s.earlier.Runs) {
		switch {
		case c.By <= by:
		case row.Version <= since || row.Expires.Before(since.Time().Add(c.By)):
			// No run wrote this, whatever the checkpoint says: a recovery may have lost its write.
		case c.announces(row.Key, row.Expires):
			by = c.By
		case bytes.Compare(row.Key, c.First) >= 0:
		case row.Version <= c.At:
			by = c.By
		default: // a later write, such as an addition, may have kept the moved expiry
			then, err := s.expiryAt(ctx, row.Key, c.At)
			if err != nil {
				return 0, err
			}
			if then.Equal(row.Expires) {
				by = c.By
			}
		}
	}
	return by, nil
}

// expiryAt returns the zero time if the key did not exist, or its history is gone.
func (s *step) expiryAt(ctx context.Context, key []byte, at client.Version) (time.Time, error) {
	ctx, cancel := context.WithTimeout(ctx, s.timeout)
	defer cancel()
	r, err := s.c.Get(ctx, key, client.AtVersion(at))
	if errors.Is(err, client.ErrNotFound) || errors.Is(err, client.ErrTooOld) {
		return time.Time{}, nil
	}
	return r.Expires, err
}

// announce stores the checkpoint for a batch. REQUIRES: the pause has lasted until at.
func (s *step) announce(ctx context.Context, batch []move, at client.Version) error {
	bound := func(m move) []byte { return m.key[:min(len(m.key), maxBound)] }
	next := checkpoint{By: s.by, At: at, First: bound(batch[0]), Last: bound(batch[len(batch)-1])}
	for _, m := range batch {
		next.Digests = append(next.Digests, digest(m.key, m.to)...)
	}
	overtaken := func(c checkpoint) bool {
		return c.By <= next.By && bytes.Compare(c.Last, next.First) < 0
	}
	p, m := *s.earlier, record.Restore{}
	p.Runs = append(slices.DeleteFunc(slices.Clone(p.Runs), overtaken), next)
	for {
		m.State, _ = json.Marshal(p) // cannot fail for these types
		if len(m.State) <= record.MaxState {
			break
		}
		// The oldest run got furthest, and two checkpoints always fit.
		p.Runs = slices.Delete(p.Runs, 1, 2)
	}
	m.Name, m.Owner = markerName, s.owner
	m.Description = "the remaining TTLs by flotilla clock sync"
	m.Advice = "check the system clocks, and run flotilla clock sync again"
	if s.passed {
		m.Advice = "check the system clocks, and run flotilla clock advance again"
	}
	s.marked = true
	return s.holder.Put(ctx, m)
}

// Forget removes the marker of an interrupted run once the cluster time is not behind. If the
// system clocks went back instead of the cluster time forward, some keys expire late by the result.
func Forget(
	ctx context.Context, c *client.Client, timeout time.Duration,
) (late time.Duration, err error) {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	records := record.New(c)
	m, err := records.Restore(ctx, markerName)
	if errors.Is(err, client.ErrNotFound) {
		return 0, nil
	} else if err != nil {
		return 0, err
	}
	// The caller's report may be from a node that had just started, and not yet measured the skew.
	r, err := Show(ctx, c, timeout)
	if err != nil {
		return 0, err
	}
	if r.GetSkewMillis() < 0 {
		return 0, errSkewChanged
	}
	if p := unfinished(m, r.GetCorrectedMillis()); p != nil {
		for _, run := range p.Runs {
			late = max(late, run.By)
		}
	}
	return late, records.RemoveRestore(ctx, markerName, m.Revision)
}
