package agent

import (
	"bytes"
	"cmp"
	"encoding/binary"
	"slices"
	"time"

	"github.com/flotilla-kv/flotilla/client/core"
	"github.com/flotilla-kv/flotilla/internal/canary"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/rows"
)

// LogConfig holds the limits of a LogWriter. A zero field selects the default.
type LogConfig struct {
	// Interval is the time between log files while keys change.
	Interval time.Duration
	// IdleInterval is the time between the empty files that advance the checkpoint of an idle
	// cluster.
	IdleInterval time.Duration
	// MaxLag and MaxBytes are the lag of the resolved timestamp, and the memory of the buffered
	// rows, beyond which the writer is Behind.
	MaxLag   time.Duration
	MaxBytes int
}

// The default and the limit of LogConfig.Interval. Standbys and the health check rely on the limit.
const (
	DefaultLogInterval = 2 * time.Second
	MaxLogInterval     = 30 * time.Second
)

const (
	defaultIdleInterval = time.Minute
	defaultMaxLag       = 30 * time.Second
	defaultMaxBytes     = 128 << 20
	// rowOverhead is the memory that a buffered row takes besides its key and value.
	rowOverhead = 96
	// A file is cut early once the buffer holds 1/earlyCutDivisor of MaxBytes.
	earlyCutDivisor = 8
)

// LogFile is a log file that is ready for upload: every version in (From, To].
type LogFile struct {
	From, To hlc.Timestamp

	rows  []rows.Row
	bytes int
}

// Rows returns the file's rows in the order of rows.Compare. It sorts them, so call it from the
// goroutine that uploads. It may run concurrently with the methods of the LogWriter.
func (f *LogFile) Rows() []rows.Row {
	if len(f.rows) == 0 {
		return nil
	}
	shared := f.rows[0].Key
	for i := range f.rows {
		for !bytes.HasPrefix(f.rows[i].Key, shared) {
			shared = shared[:len(shared)-1]
		}
	}
	// The keys are scattered over the watch's frames. The 8 bytes after their shared prefix decide
	// most comparisons without a cache miss.
	type entry struct {
		abbreviated uint64
		index       int
	}
	order := make([]entry, len(f.rows))
	for i := range f.rows {
		var first [8]byte
		copy(first[:], f.rows[i].Key[len(shared):])
		order[i] = entry{binary.BigEndian.Uint64(first[:]), i}
	}
	slices.SortFunc(order, func(a, b entry) int {
		if a.abbreviated != b.abbreviated {
			return cmp.Compare(a.abbreviated, b.abbreviated)
		}
		return rows.Compare(f.rows[a.index], f.rows[b.index])
	})
	sorted := make([]rows.Row, len(order))
	for i, e := range order {
		sorted[i] = f.rows[e.index]
	}
	f.rows = sorted
	return sorted
}

// LogWriter turns the batches of one watch (NewWatch) into log files. It is a deterministic state
// machine without I/O, and is not safe for concurrent use. Its driver passes each batch to Add,
// uploads the file that Next returns, calls Uploaded on success, and may write Checkpoint to the
// backup record at any time.
//
// Two rules make the log complete:
//
//   - A file ends at a resolved timestamp, up to which the watch has delivered the changes of all
//     ranges. A range resolves a timestamp only under a lease or a quorum, so a deposed leader
//     cannot hide writes. Changes above it wait in the buffer.
//   - The checkpoint advances only after the upload. Garbage collection stops at the recorded
//     checkpoint, so the cluster keeps every version that the target may lack.
//
// A successor starts a new writer and watch at the end of the log in the target. An upload that
// seemed to fail may have succeeded, so files may overlap. Both then hold the same versions.
type LogWriter struct {
	cfg        LogConfig
	checkpoint hlc.Timestamp
	resolved   hlc.Timestamp

	buffered []rows.Row    // the changes above the last cut, unsorted
	oldest   hlc.Timestamp // the lowest timestamp in buffered, or hlc.MaxTimestamp
	newest   hlc.Timestamp // the highest timestamp that was ever buffered
	bytes    int           // memory of buffered

	pending *LogFile // cut but not uploaded yet
	cutAt   time.Duration
}

// NewLogWriter returns a writer that continues a log which ends at checkpoint. Here and in Next,
// now is a monotonic time.
func NewLogWriter(cfg LogConfig, now time.Duration, checkpoint hlc.Timestamp) *LogWriter {
	cfg.Interval = cmp.Or(cfg.Interval, DefaultLogInterval)
	cfg.IdleInterval = cmp.Or(cfg.IdleInterval, defaultIdleInterval)
	cfg.MaxLag = cmp.Or(cfg.MaxLag, defaultMaxLag)
	cfg.MaxBytes = cmp.Or(cfg.MaxBytes, defaultMaxBytes)
	return &LogWriter{
		cfg: cfg, checkpoint: checkpoint, resolved: checkpoint, oldest: hlc.MaxTimestamp,
		cutAt: now,
	}
}

// Add buffers a batch, and retains its keys and values.
func (w *LogWriter) Add(b core.Batch) {
	for i := range b.Changes {
		c := &b.Changes[i]
		if c.Version <= w.resolved || !Stored(c.Key) {
			continue
		}
		row := rows.Row{Key: c.Key, Timestamp: c.Version, Deleted: c.Deleted, Marks: c.Marks}
		if !c.Deleted {
			row.Value, row.Expiry = c.Value, c.Expiry
		}
		w.buffered = append(w.buffered, row)
		w.oldest, w.newest = min(w.oldest, row.Timestamp), max(w.newest, row.Timestamp)
		w.bytes += memoryOf(&row)
	}
	w.resolved = max(w.resolved, b.Version)
	if canary.On(canary.BackupEndsUnresolved) {
		for i := range b.Changes {
			w.resolved = max(w.resolved, b.Changes[i].Version)
		}
	}
}

func memoryOf(row *rows.Row) int { return len(row.Key) + len(row.Value) + rowOverhead }

// Next returns the file to upload, or nil if none is due. It returns the same file until Uploaded
// is called, so a failed upload needs no other handling than a retry.
func (w *LogWriter) Next(now time.Duration) *LogFile {
	if !w.due(now) {
		return w.pending
	}
	return w.Flush(now)
}

// due reports whether it is time for another file. The interval is measured in both clocks: after a
// stall the resolved timestamp jumps, and the changes that it releases are already late.
func (w *LogWriter) due(now time.Duration) bool {
	elapsed := max(now-w.cutAt, between(w.checkpoint, w.resolved))
	if w.oldest > w.resolved {
		return elapsed >= w.cfg.IdleInterval
	}
	return elapsed >= w.cfg.Interval || w.bytes >= w.cfg.MaxBytes/earlyCutDivisor
}

// Flush is like Next, but returns nil only if the log has reached the resolved timestamp.
func (w *LogWriter) Flush(now time.Duration) *LogFile {
	if w.pending != nil || w.resolved == w.checkpoint {
		return w.pending
	}
	f := &LogFile{From: w.checkpoint, To: w.resolved, rows: w.buffered[:0]}
	all := w.buffered
	w.buffered, w.oldest = make([]rows.Row, 0, len(all)), hlc.MaxTimestamp
	for _, row := range all {
		if row.Timestamp <= f.To {
			f.rows, f.bytes = append(f.rows, row), f.bytes+memoryOf(&row)
		} else {
			w.buffered, w.oldest = append(w.buffered, row), min(w.oldest, row.Timestamp)
		}
	}
	w.bytes -= f.bytes
	w.pending, w.cutAt = f, now
	return f
}

// Uploaded reports that the target has durably stored the file that Next or Flush returned.
func (w *LogWriter) Uploaded() {
	w.checkpoint, w.pending = w.pending.To, nil
}

// Checkpoint returns the end of the log in the target.
func (w *LogWriter) Checkpoint() hlc.Timestamp {
	if w.pending != nil && canary.On(canary.BackupRecordsEarly) {
		return w.pending.To
	}
	return w.checkpoint
}

// Resolved returns the timestamp up to which the writer has received every change.
func (w *LogWriter) Resolved() hlc.Timestamp { return w.resolved }

// Waiting reports whether a change is waiting for the resolved timestamp to reach it.
func (w *LogWriter) Waiting() bool { return w.newest > w.resolved }

// Behind reports whether the driver must stop the watch, given a recent cluster time. It should
// then upload what Flush returns, and catch up by export: that takes one pass over each range and
// little memory, whereas a watch that reads from the store must sort the changes by time.
func (w *LogWriter) Behind(clusterTime hlc.Timestamp) bool {
	held := w.bytes
	if w.pending != nil {
		held += w.pending.bytes
	}
	return held > w.cfg.MaxBytes || between(w.resolved, clusterTime) > w.cfg.MaxLag
}

// between returns the wall time from one timestamp to another.
func between(from, to hlc.Timestamp) time.Duration {
	return time.Duration(to.Wall()-from.Wall()) * time.Millisecond
}
