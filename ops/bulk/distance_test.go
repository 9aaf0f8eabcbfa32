package bulk

import (
	"context"
	"io"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/flotilla-kv/flotilla/proto/kv"
)

func TestExportPagesGrowWithTheLatency(t *testing.T) {
	t.Parallel()
	const page = 64 << 10
	for latency, want := range map[time.Duration]int{
		time.Millisecond: page, 10 * pageEvery: 10 * page, 600 * time.Millisecond: kv.MaxScanBytes,
	} {
		synctest.Test(t, func(t *testing.T) {
			pages, last := 0, 0
			c := clientFunc(func(_ context.Context, r *kv.Request) (*kv.Response, error) {
				pages, last = pages+1, r.ExportBytes()
				if time.Sleep(latency); pages == 1 || pages == 5 {
					time.Sleep(time.Second) // a slow page is no sign of a long link
				}
				if pages == 20 {
					return &kv.Response{Timestamp: 1, ResumeKey: r.End}, nil
				}
				full := make([]byte, last)
				return &kv.Response{Timestamp: 1, Value: full, ResumeKey: r.Key, More: true}, nil
			})
			e := Export(t.Context(), c, ExportOptions{
				Start: userKey(0), End: userKey(9), At: 1, PageBytes: page, ReadAhead: true,
			})
			defer e.Close()
			var err error
			for err == nil && !e.done {
				err = e.fetch()
			}
			if err != nil || last != want {
				t.Errorf("at %v, pages have %d bytes, want %d: %v", latency, last, want, err)
			}
		})
	}
}

// The latency of such a link is the time that a page takes, so larger pages would only time out.
func TestExportPagesDoNotGrowOnASlowLink(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		const bytesPerSecond = 300 << 10
		c := clientFunc(func(ctx context.Context, r *kv.Request) (*kv.Response, error) {
			select {
			case <-time.After(time.Duration(r.ExportBytes()) * time.Second / bytesPerSecond):
			case <-ctx.Done():
				return nil, ctx.Err()
			}
			page := make([]byte, r.ExportBytes())
			return &kv.Response{Timestamp: 1, Value: page, ResumeKey: r.Key, More: true}, nil
		})
		e := Export(t.Context(), c, ExportOptions{
			Start: userKey(0), End: userKey(9), At: 1, ReadAhead: true, Timeout: 10 * time.Second,
		})
		defer e.Close()
		for page := range 5 {
			if err := e.fetch(); err != nil {
				t.Fatalf("page %d: %v", page, err)
			}
		}
	})
}

func TestLoadHasMorePagesInFlightOnlyOnALongLink(t *testing.T) {
	t.Parallel()
	for latency, want := range map[time.Duration]int{
		time.Millisecond: defaultParallel, 100 * time.Millisecond: distantParallel,
	} {
		synctest.Test(t, func(t *testing.T) {
			var mu sync.Mutex
			running, peak := 0, 0
			add := func(n int) {
				mu.Lock()
				defer mu.Unlock()
				running += n
				peak = max(peak, running)
			}
			slowDisk := emptyCluster(func(context.Context, *kv.Request) (*kv.Response, error) {
				add(1)
				time.Sleep(time.Second)
				add(-1)
				return nil, nil
			})
			c := clientFunc(func(ctx context.Context, r *kv.Request) (*kv.Response, error) {
				time.Sleep(latency)
				return slowDisk.Do(ctx, r)
			})
			source := &generated{count: (distantParallel + 2) * kv.MaxIngestRows, err: io.EOF}
			if _, err := Load(t.Context(), c, source, LoadOptions{}); err != nil || peak != want {
				t.Errorf("at %v, %d pages are in flight, want %d: %v", latency, peak, want, err)
			}
		})
	}
}
