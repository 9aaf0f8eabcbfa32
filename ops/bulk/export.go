package bulk

import (
	"bytes"
	"context"
	"io"
	"sync"
	"time"

	"golang.org/x/time/rate"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/rows"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// defaultPageBytes keeps the time for which a page occupies a node and its stream at a few
// milliseconds.
const defaultPageBytes = 512 << 10

const (
	// firstAhead is how many further ranges an export requests at first, and after a small range.
	// The client's core then adapts that window (kv.ReadAhead).
	firstAhead = 8
	// pageEvery is how often an export with ReadAhead should get PageBytes. Over a link with a
	// longer round trip, it requests a multiple. It is half of the interval at a Pacer's rate.
	pageEvery = 8 * time.Millisecond
	// maxPageTime limits that multiple to what the link has just carried in this time. The latency
	// of a slow link grows with the page, and the client repeats a request after twice this time.
	maxPageTime = time.Second
)

// ExportOptions selects the rows of an export.
type ExportOptions struct {
	// Start and End are any span within [kv.SystemPrefix, kv.EndPrefix).
	Start, End []byte
	// At is the read timestamp. If it is 0, the export picks the present; see Exporter.Timestamp.
	At hlc.Timestamp
	// Versions selects all versions in (After, At], including deletions. Otherwise the export
	// returns the newest version at or below At of each key, unless that is a deletion.
	Versions bool
	After    hlc.Timestamp
	// OneRange ends the export at the end of the range that holds Start; see Exporter.End.
	OneRange bool
	KeysOnly bool
	// ReadAhead is for a caller that wants all rows. It fetches the next page while the caller
	// works on one, and on a long link it enlarges the pages, up to kv.MaxScanBytes.
	ReadAhead bool

	PageBytes int           // approximate size of a response; 0 means 512 KiB
	Pacer     *Pacer        // nil means no limit
	Timeout   time.Duration // for each request; 0 means that only the context limits it
}

// Exporter is a rows.Iterator over the rows of a cluster. It holds one or two pages in memory. A
// page may come from many small ranges, and then has up to three times PageBytes.
//
// It fails with client.ErrTooOld if a range's GC threshold has reached At, or has passed After. An
// export of the state protects its timestamp like a scan, as long as it fetches a page at least
// once per GC window. An export of versions protects nothing.
type Exporter struct {
	ctx     context.Context
	cancel  context.CancelFunc // set with ReadAhead
	client  Client
	o       ExportOptions // Start advances with each page, and At is set by the first
	cursor  []byte        // the position within Start
	page    []byte        // rows that Next has not returned yet
	window  kv.ReadAhead  // for the next page
	fastest time.Duration // with ReadAhead, the lowest latency of a page; 0 before the first
	carried int           // the last page's bytes per maxPageTime
	done    bool          // there are no further pages
	err     error
	ahead   func() fetched // waits for the page that is being read ahead
	reading sync.WaitGroup
}

// Export returns an iterator over a span. It sends no request until Next is called, and uses ctx
// for all of them.
func Export(ctx context.Context, c Client, o ExportOptions) *Exporter {
	if o.PageBytes <= 0 {
		o.PageBytes = defaultPageBytes
	}
	o.Start, o.End = bytes.Clone(o.Start), bytes.Clone(o.End)
	e := &Exporter{
		ctx: ctx, client: c, o: o, done: bytes.Compare(o.Start, o.End) >= 0,
		window: kv.ReadAhead{Ranges: firstAhead},
	}
	if o.ReadAhead {
		e.ctx, e.cancel = context.WithCancel(ctx)
	}
	return e
}

// Next returns the next row, or io.EOF. An error is final.
func (e *Exporter) Next() (row rows.Row, err error) {
	for e.err == nil && len(e.page) == 0 {
		if e.done {
			return row, io.EOF
		}
		e.err = e.fetch()
	}
	if e.err == nil {
		if row, e.page, err = rows.Cut(e.page); err != nil {
			e.err = malformed(kv.VerbExport)
		}
	}
	return row, e.err
}

// Timestamp returns the exact timestamp at which all rows are read. If the export picked it, it is
// known once Next has returned a row or io.EOF for a span that is not empty. It is then at or above
// every write to the span that was acknowledged before the first call of Next.
func (e *Exporter) Timestamp() hlc.Timestamp { return e.o.At }

// End returns the end of the span that was exported, once Next has returned io.EOF. It is below
// ExportOptions.End only with OneRange.
func (e *Exporter) End() []byte { return e.o.Start }

// Close implements rows.Iterator. It abandons a page that is being read ahead. An export holds
// nothing on the nodes.
func (e *Exporter) Close() error {
	if e.cancel != nil {
		e.cancel()
	}
	e.reading.Wait()
	return nil
}

func (e *Exporter) fetch() (err error) {
	o := &e.o
	if o.At == 0 && !o.OneRange {
		// One leader's timestamp may be below writes that another has acknowledged.
		if o.At, err = now(e.ctx, e.client, o.Start, o.End, o.Timeout); err != nil {
			return err
		}
	}
	if e.ahead == nil {
		e.ahead = e.request()
	}
	e.reading.Wait() // waiting for the mutex in e.ahead would stop a fake clock
	got := e.ahead()
	e.ahead = nil
	if got.err != nil {
		return got.err
	}
	resp := got.response
	e.adapt(resp, got.latency)
	// Copy the key, so that callers who keep it do not keep the whole page.
	o.At, o.Start, e.page, e.cursor = resp.Timestamp, bytes.Clone(resp.ResumeKey), resp.Value, nil
	if resp.More {
		e.cursor = kv.ExportCursor(resp.Instant)
	}
	e.done = !resp.More && (o.OneRange || bytes.Equal(o.Start, o.End))
	if err = o.Pacer.wait(e.ctx, len(e.page)); err == nil && o.ReadAhead && !e.done {
		ahead := sync.OnceValue(e.request())
		e.ahead = ahead
		e.reading.Go(func() { _ = ahead() })
	}
	return err
}

// fetched is the outcome of a request.
type fetched struct {
	response *kv.Response
	latency  time.Duration // only with ReadAhead
	err      error
}

// adapt chooses the size of the next page, and the ranges that it may span.
func (e *Exporter) adapt(last *kv.Response, latency time.Duration) {
	if e.fastest == 0 || latency < e.fastest {
		e.fastest = latency
	}
	e.carried = len(last.Value) * int(maxPageTime/time.Millisecond) / int(latency.Milliseconds()+1)
	size := e.pageBytes()
	e.window = last.Ahead.WithBytes(min(last.Ahead.Bytes(), size))
	if !last.More && len(last.Value) <= size/firstAhead {
		e.window.Ranges = max(e.window.Ranges, firstAhead)
	}
}

func (e *Exporter) pageBytes() int {
	enlarged := min(e.o.PageBytes*int(e.fastest/pageEvery), e.carried)
	return min(max(enlarged, e.o.PageBytes), kv.MaxScanBytes)
}

// request returns a function that fetches the next page. It shares no variable with e.
func (e *Exporter) request() func() fetched {
	o, ctx, c := e.o, e.ctx, e.client
	req := &kv.Request{
		Verb: kv.VerbExport, Key: o.Start, End: o.End, Expected: e.cursor, Timestamp: o.At,
		Expect:          kv.WithMarks,
		ExpectedVersion: o.After, Limit: kv.ExportLimit(e.pageBytes()),
	}
	if !o.OneRange {
		req.Ahead = e.window
	}
	if o.Versions {
		req.Flags |= kv.FlagVersions
	}
	if o.KeysOnly {
		req.Flags |= kv.FlagKeysOnly
	}
	return func() (f fetched) {
		if o.ReadAhead { // the simulator's exports must not read the clock
			defer func(began time.Time) { f.latency = time.Since(began) }(time.Now())
		}
		f.response, f.err = do(ctx, c, req, o.Timeout)
		return f
	}
}

// Pacer limits the total rate of the exports that share it. It is safe for concurrent use.
type Pacer struct{ limiter *rate.Limiter }

// NewPacer returns a pacer for the given rate, or nil, which means no limit, if that is not
// positive.
func NewPacer(bytesPerSecond int64) *Pacer {
	if bytesPerSecond <= 0 {
		return nil
	}
	return &Pacer{rate.NewLimiter(rate.Limit(bytesPerSecond), defaultPageBytes)}
}

// PageBytes returns a page size that suits the rate. Small pages keep each burst of work on a node
// under a millisecond, but every page costs a round trip, and the disk's readahead starts over.
func (p *Pacer) PageBytes() int {
	const pagesPerSecond, smallest, largest = 64, 64 << 10, 1 << 20
	if p == nil {
		return largest
	}
	return int(min(max(p.limiter.Limit()/pagesPerSecond, smallest), largest))
}

// wait blocks until n more bytes are within the rate.
func (p *Pacer) wait(ctx context.Context, n int) error {
	for ; p != nil && n > 0; n -= defaultPageBytes {
		// Limiter.WaitN would fail early, with an error that does not match the context's.
		select {
		case <-time.After(p.limiter.ReserveN(time.Now(), min(n, defaultPageBytes)).Delay()):
		case <-ctx.Done():
			return context.Cause(ctx)
		}
	}
	return nil
}
