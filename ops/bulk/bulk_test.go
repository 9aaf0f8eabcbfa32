package bulk

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/rows"
	"github.com/flotilla-kv/flotilla/ops"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// Package server tests this package against real nodes. The tests here cover what is hard to
// provoke there.

type clientFunc func(context.Context, *kv.Request) (*kv.Response, error)

func (f clientFunc) Do(ctx context.Context, r *kv.Request) (*kv.Response, error) { return f(ctx, r) }

// emptyCluster has one range and no data. It passes ingests to a function, which returns nil to
// accept them.
func emptyCluster(ingest clientFunc) Client {
	return clientFunc(func(ctx context.Context, r *kv.Request) (*kv.Response, error) {
		if r.Verb == kv.VerbExport {
			return &kv.Response{Timestamp: 1, ResumeKey: r.End}, nil
		}
		if resp, err := ingest(ctx, r); resp != nil {
			return resp, err
		}
		return &kv.Response{Value: kv.IngestCounts{}.Encode(), ResumeKey: r.End}, nil
	})
}

func userKey(i int) []byte { return fmt.Appendf(nil, "\x20k%08d", i) }

// generated returns count rows, and then err.
type generated struct {
	next, count int
	err         error
}

func (g *generated) Next() (rows.Row, error) {
	if g.next == g.count {
		return rows.Row{}, g.err
	}
	g.next++
	return rows.Row{Key: userKey(g.next)}, nil
}

func (*generated) Close() error { return nil }

func TestReplaceDeletesNothingBeyondASourceThatFails(t *testing.T) {
	t.Parallel()
	source := &generated{count: 2*kv.MaxIngestRows + 10, err: fmt.Errorf("damaged: %w", io.EOF)}
	c := emptyCluster(func(_ context.Context, r *kv.Request) (*kv.Response, error) {
		if bytes.Compare(r.End, userKey(source.count)) > 0 {
			t.Errorf("replaced up to %q", r.End)
		}
		return nil, nil
	})
	if _, err := Load(t.Context(), c, source, LoadOptions{Replace: true}); !errors.Is(err, source.err) {
		t.Errorf("got %v", err)
	}
}

func TestLoadRejectsBadRows(t *testing.T) {
	t.Parallel()
	c := emptyCluster(func(context.Context, *kv.Request) (*kv.Response, error) {
		t.Error("a page was sent")
		return nil, nil
	})
	for name, list := range map[string][]rows.Row{
		"unsorted": {{Key: userKey(2)}, {Key: userKey(1)}},
		"repeated": {{Key: userKey(1)}, {Key: userKey(1)}},
		"outside":  {{Key: userKey(9)}},
		"empty":    {{Key: []byte{kv.UserPrefix}}},
		"system":   {{Key: []byte{kv.SystemPrefix, 'a'}}},
	} {
		_, err := Load(t.Context(), c, rows.FromSlice(list), LoadOptions{End: userKey(9), Replace: true})
		if !errors.Is(err, client.ErrInvalid) {
			t.Errorf("%s: %v", name, err)
		}
	}
}

// One page is stuck for several timeouts while the others complete.
func TestLoadTimesOutOnlyWithoutProgress(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		const pages = 6
		var mu sync.Mutex
		running, peak := 0, 0
		c := emptyCluster(func(ctx context.Context, r *kv.Request) (*kv.Response, error) {
			mu.Lock()
			running++
			peak = max(peak, running)
			mu.Unlock()
			defer func() { mu.Lock(); running--; mu.Unlock() }()
			if !bytes.Equal(r.Key, userKey(1)) {
				<-time.After(700 * time.Millisecond)
				return nil, nil
			}
			<-ctx.Done()
			return &kv.Response{Code: kv.CodeUnavailable, MaybeApplied: true}, ctx.Err()
		})
		n, err := Load(t.Context(), c, &generated{count: pages * kv.MaxIngestRows, err: io.EOF},
			LoadOptions{Parallel: 2, Timeout: time.Second})
		if !errors.Is(err, client.ErrUnknownOutcome) || n.Rows != (pages-1)*kv.MaxIngestRows || peak != 2 {
			t.Errorf("%d rows with %d pages in flight: %v", n.Rows, peak, err)
		}
	})
}

func TestResponsesBecomeErrors(t *testing.T) {
	t.Parallel()
	for _, c := range []struct {
		resp kv.Response
		want error
	}{
		{kv.Response{Code: kv.CodeUnknownVerb}, ops.ErrUnsupported},
		{kv.Response{Code: kv.CodeBelowThreshold}, client.ErrTooOld},
		{kv.Response{ResumeKey: userKey(1)}, client.ErrInternal}, // it would never end
		{kv.Response{ResumeKey: userKey(2), Value: []byte{9}}, client.ErrInternal},
	} {
		node := clientFunc(func(context.Context, *kv.Request) (*kv.Response, error) { return &c.resp, nil })
		_, err := Export(t.Context(), node, ExportOptions{Start: userKey(1), End: userKey(2), At: 1}).Next()
		if !errors.Is(err, c.want) {
			t.Errorf("%+v: %v", c.resp, err)
		}
	}
}

// The second range's leader has a clock that is ahead.
func TestExportOfThePresentUsesTheHighestTimestamp(t *testing.T) {
	t.Parallel()
	c := clientFunc(func(_ context.Context, r *kv.Request) (*kv.Response, error) {
		resp := &kv.Response{Timestamp: 10, ResumeKey: userKey(5)}
		if bytes.Compare(r.Key, userKey(5)) >= 0 {
			resp = &kv.Response{Timestamp: 20, ResumeKey: r.End}
		}
		if r.Timestamp != 0 {
			resp.Timestamp = r.Timestamp
		}
		return resp, nil
	})
	for oneRange, want := range map[bool]struct {
		at  hlc.Timestamp
		end []byte
	}{false: {20, userKey(9)}, true: {10, userKey(5)}} {
		e := Export(t.Context(), c, ExportOptions{Start: userKey(1), End: userKey(9), OneRange: oneRange})
		if _, err := e.Next(); err != io.EOF || e.Timestamp() != want.at || !bytes.Equal(e.End(), want.end) {
			t.Errorf("one range %v: ended at %q with timestamp %d: %v", oneRange, e.End(), e.Timestamp(), err)
		}
	}
}

func TestPacerLimitsTheRate(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		began := time.Now()
		if err := NewPacer(defaultPageBytes).wait(t.Context(), 5*defaultPageBytes); err != nil {
			t.Fatal(err)
		}
		if took := time.Since(began).Round(time.Second); took != 4*time.Second {
			t.Errorf("a burst and four seconds' worth took %v of fake time", took)
		}
	})
}

func TestSplitSamplerDividesUnsortedRowsEvenly(t *testing.T) {
	t.Parallel()
	const count, valueBytes = 100_000, 50_000 // enough to halve the samples twice
	var s SplitSampler
	for i, k := range rand.New(rand.NewPCG(1, 2)).Perm(count) {
		if s.Add(userKey(k), valueBytes); i == splitBytes/valueBytes && len(s.Keys()) > 0 {
			t.Error("a load that fits one range would be split")
		}
	}
	keys, parts := s.Keys(), count*valueBytes/splitBytes
	if len(keys) < parts-2 || len(keys) > parts || !slices.IsSortedFunc(keys, bytes.Compare) ||
		len(s.samples) >= maxSamples {
		t.Fatalf("%d keys from %d samples for %d parts", len(keys), len(s.samples), parts)
	}
	if k := keys[len(keys)/2]; bytes.Compare(k, userKey(count*48/100)) < 0 ||
		bytes.Compare(k, userKey(count*52/100)) > 0 {
		t.Errorf("the middle key is %q", k)
	}
}

func TestSplitSamplerNamesNoKey(t *testing.T) {
	t.Parallel()
	for _, valueBytes := range []int{50_000, 4 << 20} {
		var s SplitSampler
		for i := range 4 * splitBytes / valueBytes {
			s.Add(append(userKey(i), "-secret"...), valueBytes)
		}
		if keys := s.Keys(); len(keys) == 0 || bytes.Contains(slices.Concat(keys...), []byte("-s")) {
			t.Errorf("values of %d bytes: split at %q", valueBytes, keys)
		}
	}
}

func TestSplitAddsNoRangesNearExistingBounds(t *testing.T) {
	t.Parallel()
	list := func(text string) [][]byte { return bytes.Fields([]byte(text)) }
	for bounds, want := range map[string]string{
		"a": "b d f h", "a b d f h": "", "a f h": "b d", "a e": "b h", "a c g": "",
	} {
		if got := withoutNearBounds(list("b d f h"), list(bounds)); !slices.EqualFunc(got, list(want), bytes.Equal) {
			t.Errorf("bounds %q: split at %q, want %q", bounds, got, want)
		}
	}
}
