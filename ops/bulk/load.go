package bulk

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"
	"golang.org/x/sync/semaphore"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/rows"
	"github.com/flotilla-kv/flotilla/ops/sessions"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

const (
	// defaultParallel pages fill a range's admission quota for large writes.
	defaultParallel = 8
	// distantParallel replaces defaultParallel if each of the first probes takes distantProbe. Most
	// pages are then on their way, or wait for their probes.
	distantParallel = 32
	distantProbe    = 10 * time.Millisecond
	// maxStaleRetries limits how often in a row a page is retried because the GC threshold passed
	// its timestamp, which takes a long outage or RaiseThreshold.
	maxStaleRetries = 3

	distantBytes = (distantParallel - defaultParallel) * kv.MaxIngestBytes
)

// LoadOptions configures a load.
type LoadOptions struct {
	// Start and End are a span of user keys that holds all rows. Empty means unbounded.
	Start, End []byte
	// Replace also deletes the keys in the span that have no row.
	Replace bool
	// Locks makes the keys of locks ordinary rows, for a load that replaces all sessions too.
	// Otherwise the load neither writes nor deletes them.
	Locks bool
	// DryRun only counts.
	DryRun bool
	// Keep, if set, is called for each row in order. If it returns true, the row's key is neither
	// written nor deleted.
	Keep func(rows.Row) bool
	// KeepAfter, if not 0, leaves the keys alone that have a version above it. It may be below the
	// GC threshold, but a deletion that has been garbage collected cannot be noticed, so such a key
	// is written.
	KeepAfter hlc.Timestamp
	// Epoch, if not 0, is the one with which the caller has closed the span; see ClosePrefix.
	Epoch hlc.Timestamp

	Parallel int // pages in flight; 0 means 8, or 32 on a long link
	// Timeout, if not 0, fails the load when a request has been waiting that long and no other page
	// has completed meanwhile.
	Timeout time.Duration
	// Progress, if set, receives the totals after each request. Its calls do not overlap, and hold
	// up the load.
	Progress func(Counts)
	// Meter, if set, counts what the load writes, or would write.
	Meter *QuotaMeter
}

// Counts describes the completed part of a load. For a dry run it tells what would happen.
type Counts struct {
	kv.IngestCounts
	Rows, Bytes int64 // rows of the source, and the size of their keys and values
}

// Load writes the rows of a source, which it does not close. The keys must be user keys in strictly
// ascending order; see rows.Newest. A row with Deleted set deletes its key, and timestamps are
// ignored. Like a put, a row detaches its key from a session, even if its value is unchanged.
//
// After an error, any subset of the pages may have been applied, and running the load again
// completes it. Replace never deletes a key beyond the last row that the source has returned, until
// it returns io.EOF.
func Load(ctx context.Context, c Client, source rows.Iterator, o LoadOptions) (Counts, error) {
	if len(o.Start) == 0 {
		o.Start = []byte{kv.UserPrefix}
	}
	if len(o.End) == 0 {
		o.End = []byte{kv.EndPrefix}
	}
	if o.Start[0] != kv.UserPrefix || bytes.Compare(o.End, []byte{kv.EndPrefix}) > 0 ||
		bytes.Compare(o.Start, o.End) > 0 {
		return Counts{}, invalidLoad("the span must consist of user keys")
	}
	attached := sessions.NewIndex("", o.Start, o.End)
	err := rows.Each(Export(ctx, c, ExportOptions{
		Start: []byte{kv.SessionPrefix}, End: kv.SessionsEnd(), KeysOnly: true, Timeout: o.Timeout,
	}), attached.Add)
	if err != nil {
		return Counts{}, errors.Join(err, attached.Close())
	}
	group, ctx := errgroup.WithContext(ctx)
	l := &loader{client: c, o: o, group: group, attached: attached}
	l.budget = int64(max(cmp.Or(o.Parallel, defaultParallel), 1)) * kv.MaxIngestBytes
	l.memory = semaphore.NewWeighted(l.budget + distantBytes)
	_ = l.memory.TryAcquire(distantBytes) // until noteProbe finds a long link
	group.Go(func() error { return l.feed(ctx, source) })
	err = errors.Join(group.Wait(), attached.Close())
	return l.mu.counts, err
}

func invalidLoad(why string) error {
	return &client.Error{Verb: "load", Kind: client.ErrInvalid, Detail: why}
}

// loader is one run of Load.
type loader struct {
	client   Client
	o        LoadOptions
	group    *errgroup.Group
	attached *sessions.Index     // as of the start of the load
	memory   *semaphore.Weighted // bytes of pages in flight
	budget   int64

	mu struct {
		sync.Mutex
		counts             Counts
		responses          int
		probes, slowProbes int
	}
}

// page is a span and its rows. The pages of a load tile its span.
type page struct {
	start, end []byte
	packed     []byte // never reused, because an abandoned attempt may still be sending it
	rows       int
}

// feed cuts the source into pages and starts them.
func (l *loader) feed(ctx context.Context, source rows.Iterator) error {
	p, previous := page{start: l.o.Start}, []byte{kv.UserPrefix}
	for {
		row, err := source.Next()
		if err == io.EOF {
			p.end = l.o.End
			return l.start(ctx, p)
		}
		if err == nil {
			err = l.prepare(ctx, &row, previous)
		}
		if err != nil {
			return err
		}
		previous = append(previous[:0], row.Key...)
		size := len(row.Key) + len(row.Value) + rows.MaxOverhead
		if p.rows == kv.MaxIngestRows || p.rows > 0 && len(p.packed)+size > kv.MaxIngestBytes {
			p.end = bytes.Clone(row.Key)
			if err := l.start(ctx, p); err != nil {
				return err
			}
			p = page{start: p.end, packed: make([]byte, 0, min(2*len(p.packed), kv.MaxIngestBytes))}
		}
		p.packed, p.rows = rows.Append(p.packed, row), p.rows+1
	}
}

// prepare validates a row, and gives it the timestamp that kv.VerbIngest expects.
func (l *loader) prepare(ctx context.Context, row *rows.Row, previous []byte) error {
	switch {
	case bytes.Compare(row.Key, l.o.Start) < 0 || bytes.Compare(row.Key, l.o.End) >= 0:
		return invalidLoad("a key is outside the span")
	case bytes.Compare(row.Key, previous) <= 0:
		return invalidLoad("the keys must be non-empty and strictly ascending")
	case len(row.Value) > kv.MaxFrameBytes/2:
		// No node accepts such a value, and one that exceeds a frame could not even be refused.
		return &client.Error{
			Verb: "load", Kind: client.ErrTooLarge,
			Detail: fmt.Sprintf("the value has %d bytes, and no node accepts more than %d", len(row.Value), kv.MaxFrameBytes/2),
		}
	case l.o.Keep != nil && l.o.Keep(*row), row.Marks.OfLock() && !l.o.Locks:
		*row = rows.Row{Key: row.Key, Timestamp: kv.IngestKeep}
		return nil
	}
	// If the leader skipped an attached key because its value is equal, the key would vanish with
	// its session. The leader cannot see the attachment, so the row names the attached version. A
	// key that is attached later is ordered after the load.
	m, err := l.attached.Find(ctx, row.Key, 0)
	row.Timestamp, row.Marks = m.Latest, row.Marks&rows.MarkLock
	return err
}

// start loads a page in the background, as soon as memory allows.
func (l *loader) start(ctx context.Context, p page) error {
	weight := min(max(int64(len(p.packed)), kv.MaxIngestBytes), l.budget)
	if err := l.memory.Acquire(ctx, weight); err != nil {
		return context.Cause(ctx)
	}
	l.group.Go(func() error {
		defer l.memory.Release(weight)
		return l.load(ctx, p)
	})
	return nil
}

// load sends a page, with one request for each range and for each part that a leader accepts.
func (l *loader) load(ctx context.Context, p page) error {
	for stale := 0; l.trim(&p); {
		parts, err := l.probe(ctx, p)
		if err == nil && len(parts) > 1 {
			err = l.sendAll(ctx, &p, parts)
		} else if err == nil {
			err = l.send(ctx, &p, parts[0])
		}
		switch {
		case err == nil:
			stale = 0
		case errors.Is(err, client.ErrTooOld) && stale < maxStaleRetries && len(parts) <= 1:
			stale++
		default:
			return err
		}
	}
	return nil
}

// trim reports whether anything is left of a page. Unless the load replaces its span, it narrows
// the page to its rows, so that no other key is latched and no range beyond them is probed.
func (l *loader) trim(p *page) bool {
	if !l.o.Replace {
		first, _, err := rows.Cut(p.packed)
		if err != nil {
			return false
		}
		p.start, p.end = first.Key, append(slices.Clip(rowsBefore(p.packed, p.end).last), 0)
	}
	return bytes.Compare(p.start, p.end) < 0
}

// probe returns the parts of a page that its first ranges hold.
func (l *loader) probe(ctx context.Context, p page) (parts []probed, err error) {
	began := time.Now()
	err = l.whileProgressing(ctx, func() (err error) {
		parts, err = probe(ctx, l.client, p.start, p.end, l.o.Timeout)
		return err
	})
	l.noteProbe(time.Since(began))
	return parts, err
}

// noteProbe admits more pages if the first probes were all slow.
func (l *loader) noteProbe(latency time.Duration) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.mu.probes++; latency >= distantProbe {
		l.mu.slowProbes++
	}
	if l.o.Parallel == 0 && l.mu.probes == defaultParallel && l.mu.slowProbes == defaultParallel {
		l.memory.Release(distantBytes)
	}
}

// sendAll loads several parts of a page at once, and removes them from it.
func (l *loader) sendAll(ctx context.Context, p *page, parts []probed) error {
	group, ctx := errgroup.WithContext(ctx)
	for _, part := range parts {
		size := rowsBefore(p.packed, part.end).packed
		piece := page{start: part.start, end: part.end, packed: p.packed[:size]}
		p.start, p.packed = part.end, p.packed[size:]
		if !l.trim(&piece) {
			continue
		}
		group.Go(func() error {
			if err := l.send(ctx, &piece, part); err != nil && !errors.Is(err, client.ErrTooOld) {
				return err
			}
			return l.load(ctx, piece) // what the leader has not accepted
		})
	}
	return group.Wait()
}

// send loads the first part of a page, and removes that part from it.
func (l *loader) send(ctx context.Context, p *page, first probed) error {
	req := &kv.Request{
		Verb: kv.VerbIngest, Key: p.start, End: first.end, Timestamp: first.ts,
		ExpectedVersion: l.o.KeepAfter, Ticket: uint64(l.o.Epoch),
	}
	part := rowsBefore(p.packed, req.End)
	req.Value = p.packed[:part.packed]
	if l.o.Replace {
		req.Flags |= kv.FlagReplace
	} else {
		req.End = append(slices.Clip(part.last), 0) // latch nothing beyond the last row
	}
	if l.o.Locks {
		req.Expect = kv.WithMarks
	}
	if l.o.DryRun {
		req.Flags |= kv.FlagDryRun
	}
	var resp *kv.Response
	err := l.whileProgressing(ctx, func() (err error) {
		if resp, err = do(ctx, l.client, req, l.o.Timeout); errors.Is(err, ErrQuota) {
			resp, err = l.skipIfUnchanged(ctx, *req, err)
		}
		return err
	})
	if err != nil {
		return err
	}
	if !bytes.Equal(resp.ResumeKey, req.End) {
		part = rowsBefore(p.packed, resp.ResumeKey)
	}
	sent := p.packed[:part.packed]
	p.start, p.packed = resp.ResumeKey, p.packed[part.packed:]
	return l.record(resp, part, sent)
}

// whileProgressing repeats a request that times out while other pages complete. On a slow link or
// disk, its latency depends on how many are ahead of it.
func (l *loader) whileProgressing(ctx context.Context, request func() error) error {
	for {
		before := l.responses()
		err := request()
		timedOut := errors.Is(err, context.DeadlineExceeded) && ctx.Err() == nil
		if !timedOut || l.responses() == before {
			return err
		}
	}
}

func (l *loader) responses() int {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.mu.responses
}

// record adds a response to the totals.
func (l *loader) record(resp *kv.Response, part prefix, sent []byte) error {
	l.mu.Lock()
	defer l.mu.Unlock()
	c, before := &l.mu.counts, l.mu.counts.Written
	if !c.AddEncoded(resp.Value) {
		return malformed(kv.VerbIngest)
	}
	l.o.Meter.addWritten(sent, part, c.Written-before, resp.IngestedBytes())
	c.Rows, c.Bytes, l.mu.responses = c.Rows+part.rows, c.Bytes+part.bytes, l.mu.responses+1
	if l.o.Progress != nil {
		l.o.Progress(*c)
	}
	return nil
}

// prefix describes the first rows of a page.
type prefix struct {
	packed      int // their packed size
	rows, bytes int64
	last        []byte // the last key
}

func rowsBefore(packed, end []byte) (p prefix) {
	for {
		row, rest, err := rows.Cut(packed[p.packed:])
		if err != nil || bytes.Compare(row.Key, end) >= 0 {
			return p
		}
		p.packed, p.last = len(packed)-len(rest), row.Key
		p.rows, p.bytes = p.rows+1, p.bytes+int64(len(row.Key)-1+len(row.Value))
	}
}
