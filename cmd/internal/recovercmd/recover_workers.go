package recovercmd

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/ops/replicas"
	"github.com/flotilla-kv/flotilla/ops/sessions"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// parallelRanges is how many independent ranges are salvaged and recovered at once.
const parallelRanges = 16

// errDependent ends a concurrent recovery that has found its range to be no longer independent.
var errDependent = errors.New("the range must be recovered alone")

// independent reports whether a range can be recovered concurrently with others, given the result
// of replicas.List. A node plans a recovery from those replicas only, and changes no others, so the
// recoveries of two ranges affect each other only in these cases:
//
//   - Overlapping ranges are recovered together, by one request.
//   - The left half of a merge reads the state of the right half, to abort the merge.
//   - The placement driver needs the system range, and the salvage of a key needs the sessions.
func independent(id uint64, found []*adminpb.RangeCopy) bool {
	exists := false
	for _, x := range found {
		d := x.GetRange().GetDescriptor_()
		if d == nil {
			continue
		}
		if d.GetRangeId() != id || d.GetMerge() != nil ||
			bytes.Compare(d.GetStart(), []byte{kv.SessionPrefix + 1}) < 0 {
			return false
		}
		exists = true
	}
	return exists
}

// worker recovers one range at a time.
type worker struct {
	*rangeRecovery
	// cursor lasts across ranges, which come in key order and so share a pass over the index.
	cursor sessions.Cursor
	// concurrent is set while other workers may run. The output then waits in lines.
	concurrent bool
	lines      []string
	recovered  []uint64 // ranges that are not in done yet
}

func (s *rangeRecovery) newWorker() *worker { return &worker{rangeRecovery: s} }

func (w *worker) logf(format string, args ...any) {
	if w.concurrent {
		w.lines = append(w.lines, fmt.Sprintf(format, args...))
	} else {
		w.app.Logf(format, args...)
	}
}

// warnf prints a line at once, even while other workers run. No file has the warnings about a
// replica, so they must be printed before it is removed.
func (w *worker) warnf(format string, args ...any) {
	w.warning.Lock()
	defer w.warning.Unlock()
	w.app.Logf(format, args...)
}

// report prints the worker's output, and records its ranges as done. No worker may be running.
func (w *worker) report() {
	for _, line := range w.lines {
		w.app.Logf("%s", line)
	}
	for _, id := range w.recovered {
		w.done[id] = true
	}
	w.lines, w.recovered = nil, nil
}

// recoverFunc handles one range on a worker.
type recoverFunc func(w *worker, ctx context.Context, id uint64) error

// recoverEach calls f for each range that is not done by its turn. Consecutive independent ranges
// run concurrently. Any other range runs alone, after all earlier ones and before all later ones.
// After an error, the running calls finish, and no others start.
func (s *rangeRecovery) recoverEach(ctx context.Context, all []uint64, f recoverFunc) error {
	workers := make([]*worker, parallelRanges)
	for i := range workers {
		workers[i] = s.newWorker()
	}
	seen := make(map[uint64]bool)
	all = slices.DeleteFunc(slices.Clone(all), func(id uint64) bool {
		skip := seen[id] || s.done[id]
		seen[id] = true
		return skip
	})
	for window := range slices.Chunk(all, parallelRanges) {
		dependent := s.findDependent(ctx, window)
		for len(window) > 0 {
			var err error
			n := slices.Index(append(dependent, true), true)
			if n == 0 {
				n, err = 1, workers[0].runAlone(ctx, window[0], f)
			} else {
				err = runTogether(ctx, workers, window[:n], f)
			}
			if err != nil {
				return err
			}
			window, dependent = window[n:], dependent[n:]
		}
	}
	return nil
}

// findDependent reports for each range whether it must run alone. That includes a range whose
// replicas cannot be listed: its recovery lists them again, and returns the error.
func (s *rangeRecovery) findDependent(ctx context.Context, window []uint64) []bool {
	dependent := make([]bool, len(window))
	var running sync.WaitGroup
	for i, id := range window {
		running.Go(func() {
			found, err := replicas.List(ctx, s.conn, ids.RangeID(id))
			if dependent[i] = err != nil || !independent(id, found); err == nil {
				s.keepAlive()
			}
		})
	}
	running.Wait()
	return dependent
}

func (w *worker) runAlone(ctx context.Context, id uint64, f recoverFunc) error {
	if w.done[id] { // it was recovered along with an overlapping range
		return nil
	}
	defer w.report()
	w.concurrent = false
	return f(w, ctx, id)
}

// runTogether gives each range a worker, and prints their output in order.
func runTogether(ctx context.Context, workers []*worker, ranges []uint64, f recoverFunc) error {
	errs := make([]error, len(ranges))
	var running sync.WaitGroup
	for i, id := range ranges {
		if w := workers[i]; !w.done[id] {
			w.concurrent = true
			running.Go(func() { errs[i] = f(w, ctx, id) })
		}
	}
	running.Wait()
	for _, w := range workers {
		w.report()
	}
	var failed []error
	for i, err := range errs {
		if err != nil && !errors.Is(err, errDependent) {
			failed = append(failed, fmt.Errorf("r%d: %w", ranges[i], err))
		}
	}
	if len(failed) > 0 {
		return errors.Join(failed...)
	}
	for i, id := range ranges {
		if errs[i] != nil {
			if err := workers[i].runAlone(ctx, id, f); err != nil {
				return err
			}
		}
	}
	return nil
}
