package loadtest

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"iter"
	"os"
	"strings"
	"testing"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/client/clienttest"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/test/wait"
)

func watchConfig(t *testing.T, watchers int, span bool) Config {
	c := testConfig(t, WatchWorkload)
	c.Duration, c.Operations, c.Clients, c.ValueSize = 0, 300, 8, 64
	c.Watch = WatchConfig{Watchers: watchers, Span: span, Connections: 1}
	return c
}

func TestWatchersGetEachChangeOnceWhenResponsesAreLost(t *testing.T) {
	t.Parallel()
	for _, span := range []bool{false, true} {
		c := watchConfig(t, 20, span)
		c.ServerPIDs = []int{os.Getpid()}
		f, s := openMemory(t, c.KeyPrefix)
		requests := 0
		s.Fates(func(int, *kv.Request) clienttest.Fate {
			if requests++; requests%100 == 0 {
				return clienttest.CutAfter
			}
			return clienttest.Serve
		})
		if err := f.Put(t.Context(), []byte("user0 of somebody else"), nil); err != nil {
			t.Fatal(err)
		}
		var table bytes.Buffer
		r, err := Run(t.Context(), c, f, &TableReporter{Out: &table})
		if err != nil {
			t.Fatalf("%v\n%s", err, table.String())
		}
		x, events := r.Watch, r.Operations[1]
		if x.Expected < 20*r.Total.Count || x.Delivered != x.Expected || events.Count != x.Delivered ||
			r.Total.Count+r.Total.Errors != c.Operations || events.P50 == 0 ||
			r.Availability.Operations["event"].Millis == 0 || x.Memory == nil || x.Memory.End < 1e6 {
			t.Errorf("%+v, %+v, %+v", r.Total, events, x)
		}
		for _, want := range []string{
			"20 watchers of ", fmt.Sprintf("%d of %d changes arrived once and in order", x.Expected, x.Expected),
			"MB with all watchers", "of event",
		} {
			if !strings.Contains(table.String(), want) {
				t.Errorf("no %q in\n%s", want, table.String())
			}
		}
	}
}

func TestEtcdWatchers(t *testing.T) {
	t.Parallel()
	for _, span := range []bool{false, true} {
		e, _ := openFakeEtcd(t)
		c := watchConfig(t, 20, span)
		r, err := Run(t.Context(), c, e, &silent{})
		if err != nil {
			t.Fatal(err)
		}
		if x := r.Watch; x.Expected != 20*c.Operations || x.Delivered != x.Expected {
			t.Errorf("%+v", x)
		}
	}
}

func TestWithoutWatchersThereAreOnlyWrites(t *testing.T) {
	t.Parallel()
	c := watchConfig(t, 0, true)
	f, _ := openMemory(t, c.KeyPrefix)
	r, err := Run(t.Context(), c, f, &silent{})
	if err != nil || r.Total.Count != c.Operations || r.Watch.Expected != 0 {
		t.Errorf("%+v, %v", r, err)
	}
}

// corrupted wraps an in-memory cluster and tampers with the events that one watcher receives.
type corrupted struct {
	*Flotilla
	spoil func(all []client.Event) []client.Event
}

func (s *corrupted) Watch(
	ctx context.Context, watcher int, start, end []byte,
) iter.Seq2[client.Batch, error] {
	return func(yield func(client.Batch, error) bool) {
		seen := 0
		for b, err := range s.Flotilla.Watch(ctx, watcher, start, end) {
			before := seen
			if seen += len(b.Events); watcher == 0 && before < 100 && seen >= 100 {
				b.Events = s.spoil(b.Events)
			}
			if !yield(b, err) {
				return
			}
		}
	}
}

func TestALostOrDuplicateChangeIsWrongData(t *testing.T) {
	t.Parallel()
	lose := func(all []client.Event) []client.Event { return all[1:] }
	loseLast := func(all []client.Event) []client.Event { return all[:len(all)-1] }
	twice := func(all []client.Event) []client.Event { return append(all[:1:1], all...) }
	for name, test := range map[string]struct {
		watchers   int
		operations int64
		spoil      func(all []client.Event) []client.Event
		want       string
	}{
		"lost by one of two watchers":        {2, 300, lose, "another watcher got"},
		"lost by all watchers":               {1, 300, lose, "which was acknowledged"},
		"last change lost":                   {2, 100, loseLast, "the first missing one"},
		"duplicated for one of two watchers": {2, 300, twice, "version"},
		"duplicated for the only watcher":    {1, 300, twice, "after version"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			c := watchConfig(t, test.watchers, false)
			c.Operations, c.Clients = test.operations, 1
			f, _ := openMemory(t, c.KeyPrefix)
			r, err := Run(t.Context(), c, &corrupted{f, test.spoil}, &silent{})
			if !errors.Is(err, ErrWrongData) || !strings.Contains(fmt.Sprint(err), test.want) {
				t.Fatalf("%v", err)
			}
			if r.Watch.Wrong != err.Error() || r.Watch.Delivered > r.Watch.Expected {
				t.Errorf("%+v", r.Watch)
			}
		})
	}
}

func TestAWatcherThatEndsEndsTheRun(t *testing.T) {
	t.Parallel()
	c := watchConfig(t, 2, false)
	f, _ := openMemory(t, c.KeyPrefix)
	if _, err := Run(t.Context(), c, &fakeStore{}, &silent{}); err == nil ||
		!strings.Contains(err.Error(), "does not support watches") {
		t.Errorf("a store without watches: %v", err)
	}
	if err := f.Close(); err != nil {
		t.Fatal(err)
	}
	if _, err := Run(t.Context(), c, f, &silent{}); !errors.Is(err, client.ErrClosed) {
		t.Errorf("%v", err)
	}
}

// The results are collected as soon as the watchers have caught up, so by then every event must
// have been recorded.
func TestWatcherCatchesUpOnlyAfterRecordingItsEvents(t *testing.T) {
	t.Parallel()
	w := &watchers{run: &run{pace: &pacer{}, gaps: newGaps(0, nil)}}
	w.log.expect(1)
	w.log.acknowledge(w.log.write(), 1)
	caughtUp := w.log.finish()
	x := &watcher{position: w.log.watchers[0], to: &recorder{}}
	x.to.mu.Lock() // stalls the watcher before it records
	go func() {
		events := []client.Event{{Version: 1, Value: make([]byte, markBytes)}}
		if err := w.receive(x, client.Batch{Version: 1, Events: events}); err != nil {
			t.Error(err)
		}
	}()
	wait.For(t, "the event", func() bool { return w.events.Load() == 1 })
	if w.log.missing() != 1 {
		t.Error("the watcher caught up before its event was recorded")
	}
	x.to.mu.Unlock()
	wait.Receive(t, "the watcher to catch up", caughtUp)
}
