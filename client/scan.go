package client

import (
	"bytes"
	"cmp"
	"context"
	"fmt"
	"iter"
	"time"

	"github.com/flotilla-kv/flotilla/client/plumbing"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/rows"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// KeyValue is one row of a scan. Its slices belong to the caller.
type KeyValue struct {
	Key     []byte
	Value   []byte // nil with KeysOnly
	Version Version
	Expires time.Time // when the key expires; zero if it does not
	// Attached is set if the key is attached to a session. It is false for a value that a client of
	// the previous release has written, or that is older than "flotilla upgrade finalize".
	Attached bool
	// IsPrefix is set if the row is a common prefix, which has only a Key; see [WithDelimiter].
	IsPrefix bool
}

// scan holds the options and the remaining span of a scan.
type scan struct {
	lo, hi   []byte // internal keys
	flags    uint8
	limit    int           // 0 means no limit
	at       hlc.Timestamp // the snapshot; 0 until it is chosen
	count    int           // rows so far
	ahead    kv.ReadAhead  // the window of the next page
	wanted   int           // if not 0, the bytes that are still needed; see ScanBytes
	readTime readTime      // the requested snapshot
	small    int           // if not 0, a limit on the next page's bytes
	stamps   *kv.Stamps    // those of a transaction
	// held is the span whose history the cluster must keep. It is empty in a transaction or a view,
	// which may still read any key.
	held     kv.Check
	spanOnly bool // see HoldOnlySpan

	prefix, after []byte        // user keys; see WithDelimiter and StartAfter
	delimiter     *kv.Delimiter // nil if keys are not grouped
	stored        []byte        // the internal key for which the last common prefix was yielded

	withLocks bool // the keys of locks are not omitted
	spare     int  // the rows to request beyond the limit, in place of omitted ones

	pageTimeout time.Duration // 0 if only the context's deadline applies
	snapshot    *Version      // if not nil, receives the snapshot's version
	position    *Position     // if not nil, receives the snapshot's position
	cluster     uint64        // for position
}

// Rows are copied out of their page into blocks of these sizes, so that a key or value that the
// caller keeps holds little other memory.
const keyBlockBytes, valueBlockBytes = 512, 4 << 10

// block allocates small byte slices together.
type block []byte

// clone copies b. The result is not nil, and appending to it changes no other slice.
func (k *block) clone(b []byte, size int) []byte {
	if len(b) == 0 || len(b) > size/4 {
		return append([]byte{}, b...)
	}
	if len(b) > cap(*k)-len(*k) {
		*k = make(block, 0, size)
	}
	*k = append(*k, b...)
	return (*k)[len(*k)-len(b) : len(*k) : len(*k)]
}

// touchEvery is how often the client issues a read at a scan's snapshot while the loop body runs.
// Each read protects the snapshot from garbage collection for one GC window.
const touchEvery = 2 * time.Second

// Scan iterates over the keys in [start, end) in order. All rows come from one snapshot, regardless
// of concurrent writes and range changes, and the scan is strictly serializable. An empty start or
// end leaves that side unbounded. The keys of locks and elections (package recipes) are omitted.
//
//	for row, err := range c.Scan(ctx, start, end, client.WithLimit(10)) {
//		if err != nil {
//			return err
//		}
//		...
//	}
//
// An error ends the sequence. Rows are fetched in growing pages as the loop consumes them, from
// several ranges at once, and it is safe to break out early. Each use of the sequence starts a new
// scan.
//
// If a span of several ranges is being written, the scan delays its writers for one round trip,
// before the first row. With a limit, that normally applies only to the keys up to the last row. A
// scan of more than 1,024 ranges delays nobody, and has the guarantees of [Client.View].
//
// The loop body may be slow: the cluster keeps the snapshot of [start, end) while the scan runs,
// for up to a day or until a disk is nearly full. After that the scan fails with [ErrTooOld]. Other
// keys keep their old versions only for the GC window, unless the scan has [ReportSnapshot].
func (c *Client) Scan(
	ctx context.Context, start, end []byte, opts ...ScanOption,
) iter.Seq2[KeyValue, error] {
	return func(yield func(KeyValue, error) bool) {
		ctx := ctx // each loop is a new call
		if o, loop := c.observe(&ctx, "Scan", start), yield; o != nil {
			defer o.end(nil)
			yield = func(v KeyValue, err error) bool {
				defer o.yielded(time.Now(), err)
				return loop(v, err)
			}
		}
		lo, hi, err := internalSpan("scan", start, end)
		if err != nil {
			yield(KeyValue{}, err)
			return
		}
		s := scan{lo: lo, hi: hi, withLocks: kv.WithinLock(lo, hi), cluster: c.txns.cluster}
		if err := s.apply(opts); err != nil {
			yield(KeyValue{}, err)
			return
		}
		if s.snapshot == nil || s.spanOnly {
			s.held = kv.Check{Key: s.lo, End: s.hi}
		}
		at, flags, err := c.readTimestamp(ctx, s.readTime)
		if err != nil {
			yield(KeyValue{}, readTimeError("scan", start, err))
			return
		}
		s.at, s.flags = at, s.flags|flags
		for more := true; more; {
			r, cause := s.page(ctx, liveEnv{c})
			if r.Code != kv.CodeOK {
				yield(KeyValue{}, failure("scan", start, &r, cause))
				return
			}
			if more, err = c.consume(ctx, &s, &r, yield); err != nil {
				yield(KeyValue{}, err)
				return
			}
		}
	}
}

func (s *scan) page(ctx context.Context, env plumbing.Env) (kv.Response, error) {
	if s.pageTimeout > 0 {
		var cancel context.CancelFunc
		ctx, cancel = env.WithTimeout(ctx, s.pageTimeout)
		defer cancel()
	}
	request := s.request()
	r, cause := env.Do(ctx, request)
	// A first page that reaches the limit is read at its own range's timestamp, which is not valid
	// for other ranges. The scan must not continue after it.
	for s.widen(request, &r) && s.at == 0 {
		request = s.request()
		r, cause = env.Do(ctx, request)
	}
	if r.Code == kv.CodeBelowThreshold && s.readTime.stale > 0 && s.count == 0 {
		// Newer data also satisfies the staleness bound.
		s.at, s.flags, s.readTime = 0, s.flags&^kv.FlagAnyCopy, readTime{}
		return s.page(ctx, env)
	}
	return r, cause
}

// consume yields the rows of a page. If more pages follow, it keeps the snapshot alive meanwhile.
func (c *Client) consume(
	ctx context.Context, s *scan, r *kv.Response, yield func(KeyValue, error) bool,
) (more bool, err error) {
	if r.More && (s.limit == 0 || s.spare > 0 || s.count+len(r.Rows) < s.limit) {
		ctx, cancel := context.WithCancel(ctx)
		ended := make(chan struct{})
		touch := &kv.Request{
			Verb: kv.VerbScan, Flags: kv.FlagKeysOnly, Limit: 1, Timestamp: r.Timestamp,
			Key: s.lo, End: append(bytes.Clone(s.lo), 0),
		}
		touch.SetHeldSpan(s.held.Key, s.held.End)
		timer := time.AfterFunc(touchEvery, func() {
			defer close(ended)
			c.touch(ctx, touch)
		})
		defer func() {
			if cancel(); !timer.Stop() {
				<-ended
			}
		}()
	}
	return s.take(r, yield)
}

// touch reads a key periodically until ctx ends. It ignores errors: the next page reports them.
func (c *Client) touch(ctx context.Context, req *kv.Request) {
	ticker := time.NewTicker(touchEvery)
	defer ticker.Stop()
	for ctx.Err() == nil {
		if _, cause := c.do(ctx, req, nil); cause != nil {
			return
		}
		select {
		case <-ctx.Done():
		case <-ticker.C:
		}
	}
}

// request builds the request for the next page. The first page's request carries the limit for the
// whole scan; see core.Call.
func (s *scan) request() *kv.Request {
	r := &kv.Request{
		Verb: kv.VerbScan, Key: s.lo, End: s.hi, Flags: s.flags, Timestamp: s.at, Ahead: s.ahead,
		Stamps: s.stamps, Delimiter: s.delimiter,
	}
	if left := s.limit - s.count; s.limit > 0 && left <= kv.MaxScanLimit-s.spare {
		r.Limit = uint32(left + s.spare)
	}
	if s.wanted > 0 {
		r.SetPageBytes(s.wanted)
	} else if r.Limit == 0 && s.ahead.Bytes() < kv.MaxScanBytes {
		r.SetPageBytes(min(cmp.Or(s.small, kv.MaxScanBytes), s.ahead.Bytes()))
	}
	if s.at != 0 && s.held.End != nil {
		r.SetHeldSpan(s.held.Key, s.held.End)
	}
	return r
}

// take yields the rows of a page and reports whether to fetch another one.
func (s *scan) take(r *kv.Response, yield func(KeyValue, error) bool) (more bool, err error) {
	var keys, values block
	s.at, s.ahead, s.small = r.Timestamp, r.Ahead, min(scanGrowth*s.small, kv.MaxScanBytes)
	if s.wanted > 0 {
		s.wanted = max(s.wanted-r.DataBytes(), min(s.wanted, kv.ReadAhead{}.Bytes()))
	}
	if s.snapshot != nil {
		*s.snapshot = Version(s.at)
	}
	if s.position != nil {
		*s.position = positionOf(s.cluster, s.at)
	}
	for i := range r.Rows {
		row := &r.Rows[i]
		if s.hides(row) {
			continue
		}
		key, ok := kv.StripUserKey(row.Key)
		if !ok {
			return false, &Error{
				Verb: "scan", Kind: ErrInternal,
				Detail: fmt.Sprintf("a node returned a key outside the user keyspace: %x", row.Key),
			}
		}
		var out KeyValue
		if prefix := s.delimiter.CommonPrefix(row.Key); prefix != nil {
			out.Key, out.IsPrefix, s.stored = keys.clone(prefix[1:], keyBlockBytes), true, row.Key
		} else {
			out.Key, out.Version = keys.clone(key, keyBlockBytes), Version(row.Version)
			out.Expires, out.Attached = kv.ExpiryTime(row.Expiry), row.Marks&rows.MarkSession != 0
			if s.flags&kv.FlagKeysOnly == 0 {
				out.Value = values.clone(row.Value, valueBlockBytes)
			}
		}
		if !yield(out, nil) {
			return false, nil
		}
		if s.count++; s.limit > 0 && s.count >= s.limit {
			return false, nil
		}
	}
	if !r.More {
		return false, nil
	}
	if s.reverse() {
		s.hi = r.ResumeKey
	} else {
		s.lo = r.ResumeKey
	}
	return true, nil
}
