package core

import (
	"bytes"
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

func TestAScanProbesFewEmptyRangesAtOnceIfTheyAreSlow(t *testing.T) {
	t.Parallel()
	for latency, want := range map[time.Duration]int{0: 100, 2 * slowResponse: slowWindow} {
		var sent []kv.Request
		c := New(Config{Client: 1, Random: func() uint64 { return 0 }},
			recorder{send: func(_ ids.NodeID, r *kv.Request) { sent = append(sent, *r) }})
		for i := range uint64(100) {
			c.cache.merge(descriptor(2+i, 1, fmt.Sprintf(" %03d", i), fmt.Sprintf(" %03d", i+1), 1), 1)
		}
		now, peak, ended := time.Second, 0, 0
		for range 2 { // the second scan knows that the ranges were empty
			c.Start(now, &Call{
				Request: kv.Request{Verb: kv.VerbScan, Key: key("000"), End: key("100"), Timestamp: 5},
				Done:    func(*kv.Response) { ended++ },
			})
			for len(sent) > 0 {
				round := sent
				sent, now, peak = nil, now+latency, max(peak, len(round))
				for _, r := range round {
					c.Response(now, 1, &kv.Response{ID: r.ID, Timestamp: 5})
				}
			}
		}
		if peak != want || ended != 2 {
			t.Errorf("with a latency of %v: %d requests at once, and %d scans ended", latency, peak, ended)
		}
	}
}

// testTrip is the round-trip time of a spanWorld. It is too short for any node to be suspected.
const testTrip = 50 * time.Millisecond

// spanWorld has ranges of equal size, and a client that has cached them.
type spanWorld struct {
	*world
	u       *user
	keys    []string
	scans   int // the scan requests that nodes have handled
	fetched int // the bytes of their responses
}

func rangeKey(i int) []byte { return key(fmt.Sprintf("k%05d", i)) }

func newSpanWorld(t *testing.T, seed uint64, ranges, rows, valueBytes int) *spanWorld {
	w := &spanWorld{world: newWorld(t, seed, 3)}
	w.u, w.cluster.PageRows = w.newUser(1), kv.MaxScanLimit
	writer, value := w.newUser(2), string(make([]byte, valueBytes))
	for i := range ranges * rows {
		w.keys = append(w.keys, fmt.Sprintf("k%05d/%04d", i/rows, i%rows))
		writer.wait(put(w.keys[i], value), 0)
	}
	w.split(ranges)
	w.handle = w.handleWithLimits
	w.scan(scanAll(), -1)
	w.scans, w.fetched = 0, 0
	w.delay = map[ids.NodeID]time.Duration{1: testTrip, 2: testTrip, 3: testTrip}
	return w
}

func (w *spanWorld) split(ranges int) {
	for i := 1; i < ranges; i++ {
		w.cluster.Split(rangeKey(i))
	}
	for i, r := range w.cluster.Ranges {
		r.Leader = ids.NodeID(i%3 + 1)
	}
}

// handleWithLimits adds the limits on bytes, which the model ignores.
func (w *spanWorld) handleWithLimits(n ids.NodeID, r *kv.Request) *kv.Response {
	out := w.cluster.Handle(n, r)
	if r.Verb != kv.VerbScan {
		return out
	}
	size := 0
	for i, row := range out.Rows {
		if size += len(row.Key) + len(row.Value); i > 0 && size > r.PageBytes() {
			if out.ResumeKey = row.Key; r.Flags&kv.FlagReverse != 0 {
				out.ResumeKey = out.Rows[i-1].Key
			}
			out.Rows, out.More = out.Rows[:i], true
			break
		}
	}
	if refusal := r.ReserveResponse(out.DataBytes()); refusal != nil {
		out, refusal.ID = refusal, r.ID
	}
	w.scans, w.fetched = w.scans+1, w.fetched+out.DataBytes()
	return out
}

// scan reads pages as package client does, until it has stop keys unless that is negative.
func (w *spanWorld) scan(r kv.Request, stop int) (keys []string, last *kv.Response) {
	for {
		r.SetPageBytes(r.Ahead.Bytes())
		last = w.u.wait(r, time.Minute)
		for _, row := range last.Rows {
			keys = append(keys, string(row.Key[1:]))
		}
		if last.Code != kv.CodeOK || !last.More || stop >= 0 && len(keys) >= stop {
			return keys, last
		}
		if r.Limit != 0 {
			r.Limit -= uint32(len(last.Rows))
		}
		if r.Timestamp, r.Ahead = last.Timestamp, last.Ahead; r.Flags&kv.FlagReverse != 0 {
			r.End = last.ResumeKey
		} else {
			r.Key = last.ResumeKey
		}
	}
}

func (w *spanWorld) trips(f func()) int {
	began := w.now
	f()
	return int((w.now - began) / testTrip)
}

// inBothDirections calls f with a scan of all keys, and with a function that puts keys in its order.
func inBothDirections(t *testing.T, f func(*testing.T, kv.Request, func([]string) []string)) {
	t.Run("forward", func(t *testing.T) { f(t, scanAll(), slices.Clone) })
	t.Run("reverse", func(t *testing.T) {
		r := scanAll()
		r.Flags = kv.FlagReverse
		f(t, r, func(keys []string) []string {
			keys = slices.Clone(keys)
			slices.Reverse(keys)
			return keys
		})
	})
}

func TestAScanReadsManyRangesInFewRoundTrips(t *testing.T) {
	t.Parallel()
	inBothDirections(t, func(t *testing.T, r kv.Request, ordered func([]string) []string) {
		for _, c := range []struct{ ranges, rows, valueBytes, trips int }{
			{100, 1, 1, 5}, {1000, 1, 1, 8}, {1000, 0, 0, 5}, {100, 10, 1000, 6}, {100, 4, 25_000, 10},
		} {
			w := newSpanWorld(t, 1, c.ranges, c.rows, c.valueBytes)
			var keys []string
			trips := w.trips(func() { keys, _ = w.scan(r, -1) })
			if trips > c.trips || w.scans > c.ranges+1 || !slices.Equal(keys, ordered(w.keys)) {
				t.Errorf("%+v: %d keys, %d round trips, %d requests", c, len(keys), trips, w.scans)
			}
		}
	})
}

func TestAValidatedScanReadsAShortenedFirstPageOnce(t *testing.T) {
	t.Parallel()
	inBothDirections(t, func(t *testing.T, r kv.Request, ordered func([]string) []string) {
		const limit, pageRows = 30, 10
		w := newSpanWorld(t, 1, 2, 100, 1)
		w.cluster.PageRows, r.Limit, r.Ahead.Validated = pageRows, limit, true
		keys, _ := w.scan(r, limit)
		if w.scans != limit/pageRows || !slices.Equal(keys, ordered(w.keys)[:limit]) {
			t.Errorf("%d requests for the keys %q", w.scans, keys)
		}
	})
}

func TestAScanThatStopsEarlyFetchesABoundedMultiple(t *testing.T) {
	t.Parallel()
	inBothDirections(t, func(t *testing.T, r kv.Request, ordered func([]string) []string) {
		for _, valueBytes := range []int{1, 5000, 100_000} {
			w := newSpanWorld(t, 1, 200, 1, valueBytes)
			for _, stop := range []int{1, 2, 10, 30} {
				w.scans, w.fetched = 0, 0
				w.scan(r, stop)
				if most := 1 + fastGrowth*(stop-1); w.scans > most || w.fetched > 4*stop*valueBytes+64<<10 {
					t.Errorf("%d rows of %d bytes: %d requests, %d bytes", stop, valueBytes, w.scans, w.fetched)
				}
				w.run(time.Second, nil) // for the requests that the scan has dropped
				limited := r
				w.scans, limited.Limit = 0, uint32(stop)
				keys, _ := w.scan(limited, stop)
				if w.scans > stop+3 || !slices.Equal(keys, ordered(w.keys)[:stop]) {
					t.Errorf("a limit of %d: %d requests for the keys %q", stop, w.scans, keys)
				}
			}
		}
	})
}

// Small ranges widen the window, and large values follow them.
func TestReadAheadStaysWithinItsBytes(t *testing.T) {
	t.Parallel()
	w := newSpanWorld(t, 1, 200, 1, 1)
	const large = 1 << 20
	for _, k := range w.keys[80:] {
		w.u.wait(put(k, string(make([]byte, large))), 0)
	}
	for _, memory := range []uint32{0, large + 1000} {
		r, rows := scanAll(), 0
		r.ResponseLimit = memory
		for more := true; more; {
			w.fetched = 0
			page := w.u.wait(r, time.Minute)
			w.run(time.Second, nil) // for the requests that the page has dropped
			consumed := max(rows-80, 0) * large
			most := min(large+2*(3*consumed+256<<10), large+2*maxAheadBytes)
			if memory != 0 {
				most = int(memory) + 16<<10 // an earlier round may have failed
			}
			if page.Code != kv.CodeOK || w.fetched > most {
				t.Fatalf("memory %d, after %d rows: %v, %d bytes", memory, rows, page.Code, w.fetched)
			}
			rows, more = rows+len(page.Rows), page.More
			r.Key, r.Timestamp, r.Ahead = page.ResumeKey, page.Timestamp, page.Ahead
		}
		if rows != 200 || w.u.core.link(1).window.reduced != 0 {
			t.Errorf("memory %d: %d rows, request window %d", memory, rows, w.u.core.link(1).window.reduced)
		}
	}
}

func TestTroubleInALaterRangeFollowsTheRowsBeforeIt(t *testing.T) {
	t.Parallel()
	inBothDirections(t, func(t *testing.T, r kv.Request, ordered func([]string) []string) {
		for _, code := range []kv.Code{kv.CodeDenied, kv.CodeBelowThreshold, kv.CodeUnavailable} {
			w := newSpanWorld(t, 1, 41, 1, 1)
			r.Timestamp = w.u.wait(scanAll(), 0).Timestamp
			w.cluster.Holder(rangeKey(20)).Frozen = &kv.Response{Code: code}
			// The trouble is reported before the other ranges respond.
			w.delay[w.cluster.Holder(rangeKey(20)).Leader] = 0
			if trips := w.trips(func() { w.scan(r, 20) }); trips > 12 {
				t.Errorf("%v: the rows before it took %d round trips", code, trips)
			}
			if keys, last := w.scan(r, -1); last.Code != code || !slices.Equal(keys, ordered(w.keys)[:20]) {
				t.Errorf("got %v after %d keys, want %v after 20", last.Code, len(keys), code)
			}
		}
	})
}

func TestAPageThatRunsOutOfTimeReturnsItsRows(t *testing.T) {
	t.Parallel()
	w, r := newSpanWorld(t, 1, 8, 1, 1), scanAll()
	r.Timestamp, r.Ahead.Ranges = w.u.wait(r, 0).Timestamp, 7
	w.pause(3)
	if page := w.u.wait(r, testTrip*3/2); len(page.Rows) != 2 || !bytes.Equal(page.ResumeKey, rangeKey(2)) {
		t.Errorf("got %v with %d rows, up to %q", page.Code, len(page.Rows), page.ResumeKey)
	}
}

// The client has cached one range, which has since become 500.
func TestWorkOnASpanIsConcurrentAfterMissedSplits(t *testing.T) {
	t.Parallel()
	all := scanAll()
	for _, r := range []kv.Request{
		all, {Verb: kv.VerbScan, Flags: kv.FlagReverse}, {Verb: kv.VerbDeleteRange},
		{Verb: kv.VerbRefresh, ExpectedVersion: 1 << 62},
	} {
		w := newSpanWorld(t, 1, 1, 0, 0)
		w.split(500)
		r.Key, r.End = all.Key, all.End
		var last *kv.Response
		if trips := w.trips(func() { _, last = w.scan(r, -1) }); trips > 20 || last.Code != kv.CodeOK {
			t.Errorf("%v, flags %d: %v after %d round trips", r.Verb, r.Flags, last.Code, trips)
		}
	}
}

func TestARefreshFindsAChangeInAnyRange(t *testing.T) {
	t.Parallel()
	w, r := newSpanWorld(t, 1, 300, 1, 1), scanAll()
	r.Verb = kv.VerbRefresh
	for _, i := range []int{0, 150, 299} {
		r.ExpectedVersion = w.u.wait(scanAll(), 0).Timestamp
		r.Timestamp = r.ExpectedVersion
		before := w.u.wait(r, 0).Code
		w.u.wait(put(w.keys[i], "changed"), 0)
		if after := w.u.wait(r, 0).Code; before != kv.CodeOK || after != kv.CodeConflict {
			t.Errorf("range %d: %v before the change, and %v after it", i, before, after)
		}
	}
}

// Responses that a page has stopped waiting for still occupy the link, in front of the next page.
func TestAScanReadsNoFurtherAheadThanASlowLinkCarries(t *testing.T) {
	t.Parallel()
	const ranges, rows, valueBytes = 500, 2, 30 << 10
	for _, bytesPerSecond := range []time.Duration{256 << 10, 1 << 20, 4 << 20} {
		w := newSpanWorld(t, 1, ranges, rows, valueBytes)
		var free, longest time.Duration // when the link is idle again, and its longest queue
		w.handle = func(n ids.NodeID, r *kv.Request) *kv.Response {
			out := w.handleWithLimits(n, r)
			free = max(free, w.now) + time.Duration(out.DataBytes())*time.Second/bytesPerSecond
			w.delay[n], longest = testTrip+free-w.now, max(longest, free-w.now)
			return out
		}
		began := w.now
		keys, last := w.scan(scanAll(), -1)
		ideal := ranges * rows * valueBytes * time.Second / bytesPerSecond
		if !slices.Equal(keys, w.keys) || w.now-began > ideal*3/2 || longest > DefaultAttemptTimeout {
			t.Errorf("at %d bytes/s: %d keys (%v) in %v instead of %v, with a queue of %v",
				bytesPerSecond, len(keys), last.Code, w.now-began, ideal, longest)
		}
	}
}
