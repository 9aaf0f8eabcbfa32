package driver

import (
	"context"
	"errors"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/hlc/osclock"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/placement"
	"github.com/flotilla-kv/flotilla/placement/meta"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/test/wait"
)

func TestKVResponsesArriveThroughTheMailbox(t *testing.T) {
	t.Parallel()
	r := newRunner(func() bool { return true }, func() time.Duration { return 0 })
	k := &systemKV{post: r.post, writerID: 5,
		clock:  hlc.NewHybrid(osclock.New(), hlc.New(1000, 0), time.Second),
		submit: func(r *kv.Request, done func(*kv.Response)) { answerSystem(r, done) },
	}
	var got []meta.KeyValue
	k.Scan([]byte("a"), []byte("z"), 5, func(rows []meta.KeyValue, err error) {
		if err != nil {
			t.Error(err)
		}
		got = rows
	})
	swaps := ""
	k.CompareAndSwap([]byte("absent"), nil, 0, func(ok bool, err error) {
		swaps += map[bool]string{true: "yes", false: "no"}[ok]
	})
	k.CompareAndSwap([]byte("taken"), nil, 7, func(ok bool, err error) {
		swaps += map[bool]string{true: "yes", false: "no"}[ok]
	})
	if got != nil || swaps != "" {
		t.Fatal("a callback ran synchronously")
	}
	for len(r.mailbox) > 0 {
		mail := r.mailbox
		r.mailbox = nil
		for _, f := range mail {
			f()
		}
	}
	if len(got) != 3 || string(got[2].Key) != "c" || swaps != "yesno" {
		t.Fatalf("rows %v, swaps %q", got, swaps)
	}
}

// answerSystem answers scans in pages of two rows, and swaps according to the key.
func answerSystem(r *kv.Request, done func(*kv.Response)) {
	switch {
	case r.Verb == kv.VerbScan && string(r.Key) == "a":
		done(&kv.Response{
			Rows: []kv.KeyValue{{Key: []byte("a")}, {Key: []byte("b")}},
			More: true, ResumeKey: []byte("c"), Timestamp: 9,
		})
	case r.Verb == kv.VerbScan && r.Timestamp == 9:
		done(&kv.Response{Rows: []kv.KeyValue{{Key: []byte("c")}}})
	case string(r.Key) == "absent" && r.Expect == kv.ExpectAbsent && r.Identity.Client == 5:
		done(&kv.Response{})
	case r.Expect == kv.ExpectVersion && r.ExpectedVersion == 7:
		done(&kv.Response{Code: kv.CodeConflict})
	default:
		done(&kv.Response{Code: kv.CodeInternal})
	}
}

func TestQueriesFailWhenTheDriverIsBusyOrInactive(t *testing.T) {
	t.Parallel()
	r := newRunner(func() bool { return false }, func() time.Duration { return 0 })
	r.driver = placement.NewDriver(placement.Config{Self: 1})
	for range maxQueued {
		r.offer(false, func() {})
	}
	query := func(d *placement.Driver, _ time.Duration, reply func(int, error)) { reply(1, nil) }
	if _, err := Call(context.Background(), r, query); !errors.Is(err, errBusy) {
		t.Fatalf("a full mailbox: %v", err)
	}
	if !r.offer(true, func() {}) {
		t.Fatal("queries have crowded out a report")
	}
	go func() { _ = r.Run(t.Context()) }()
	var err error
	wait.For(t, "the mailbox to drain", func() bool {
		_, err = Call(t.Context(), r, query)
		return !errors.Is(err, errBusy)
	})
	if !errors.Is(err, ErrNotDriver) {
		t.Fatalf("a node that does not lead the system range: %v", err)
	}
}

// A node that has stopped waiting sends its range reports again.
func TestALateReportCountsOnlyAsAHeartbeat(t *testing.T) {
	t.Parallel()
	r := newRunner(func() bool { return true }, func() time.Duration { return 0 })
	r.driver = placement.NewDriver(placement.Config{Self: 1, ClusterID: 7, KV: memoryKV{}})
	report := benchReport(0)
	late, cancel := context.WithCancel(t.Context())
	cancel()
	_, _ = r.Report(late, report)
	r.mailbox[0]()
	r.mailbox = nil
	if s := r.driver.Status(0); s.GetRanges() != 0 || len(r.driver.Tokens()) != 1 {
		t.Errorf("after a late report: %v", s)
	}
	go func() { _ = r.Run(t.Context()) }()
	reply, err := r.Report(t.Context(), report)
	if err != nil || reply.GetWantFull() {
		t.Errorf("the repeated report: %v, %v", reply, err)
	}
}

// By the time a hung driver resumes, the callers of its queued requests have retried on other
// nodes, and may have sent conflicting requests.
func TestCancelledQueriesAreSkipped(t *testing.T) {
	t.Parallel()
	r := newRunner(func() bool { return true }, func() time.Duration { return 0 })
	stored := map[string][]byte{}
	store := func(r *kv.Request, done func(*kv.Response)) {
		value, found := stored[string(r.Key)]
		switch {
		case r.Verb == kv.VerbCompareAndSwap:
			stored[string(r.Key)] = r.Value
		case r.Verb == kv.VerbGet && !found:
			done(&kv.Response{Code: kv.CodeNotFound})
			return
		}
		done(&kv.Response{Code: kv.CodeOK, Value: value, Timestamp: 1})
	}
	clock := hlc.NewHybrid(osclock.New(), hlc.New(1000, 0), time.Second)
	r.driver = placement.NewDriver(placement.Config{Self: 1, ClusterID: 7,
		KV: &systemKV{submit: store, post: r.post, clock: clock}})
	mail := func() {
		for len(r.mailbox) > 0 {
			next := r.mailbox[0]
			r.mailbox = r.mailbox[1:]
			next()
		}
	}
	r.driver.SetActive(true, 0)
	mail()
	asked := 0
	query := func(_ *placement.Driver, _ time.Duration, reply func(ids.NodeID, error)) {
		asked++
		reply(1, nil)
	}
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	for range 2 {
		if _, err := Call(ctx, r, query); !errors.Is(err, context.Canceled) {
			t.Fatal(err)
		}
	}
	if mail(); !r.driver.Active() || asked != 0 {
		t.Fatalf("active %v, queried %d times", r.driver.Active(), asked)
	}
}
