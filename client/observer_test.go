package client_test

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/client/clienttest"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// recorder is an observer that nests calls as a tracer does.
type recorder struct {
	onStart, onEnd func(context.Context) // may be nil

	mu      sync.Mutex
	running int
	reports []client.Report
	paths   []string
}

type pathKey struct{}

func (r *recorder) Start(ctx context.Context, call client.Call) context.Context {
	if r.onStart != nil {
		r.onStart(ctx)
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	r.running++
	parent, _ := ctx.Value(pathKey{}).(string)
	return context.WithValue(ctx, pathKey{}, strings.TrimPrefix(parent+"/"+call.Name, "/"))
}

func (r *recorder) End(ctx context.Context, report client.Report) {
	r.mu.Lock()
	r.running--
	r.reports, r.paths = append(r.reports, report), append(r.paths, ctx.Value(pathKey{}).(string))
	r.mu.Unlock()
	if r.onEnd != nil {
		r.onEnd(ctx)
	}
}

// take returns and forgets the reports, and the paths of their spans.
func (r *recorder) take() (reports []client.Report, paths string) {
	r.mu.Lock()
	defer r.mu.Unlock()
	reports, paths = r.reports, strings.Join(r.paths, " ")+strings.Repeat(" unended", r.running)
	r.reports, r.paths = nil, nil
	return reports, paths
}

func (r *recorder) last() client.Report {
	reports, _ := r.take()
	return reports[len(reports)-1]
}

// startObserved returns a client that knows the leader of the only range of user keys.
func startObserved(t *testing.T) (fakeCluster, *client.Client, *recorder) {
	f, seen := startFake(t, 3), new(recorder)
	c := open(t, f.Server, f.dialer(), client.WithObserver(seen))
	must[client.Version](t)(c.Put(t.Context(), []byte("k"), []byte("secret")))
	if _, paths := seen.take(); paths != "Open Put" {
		t.Fatalf("reported %q", paths)
	}
	return f, c, seen
}

// observed runs a test on the fake clock, where only waits take time.
func observed(t *testing.T, test func(*testing.T, fakeCluster, *client.Client, *recorder)) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f, c, seen := startObserved(t)
		test(t, f, c, seen)
	})
}

func TestAConflictIsReportedWithItsKeyUnderTheCallersSpan(t *testing.T) {
	observed(t, func(t *testing.T, f fakeCluster, c *client.Client, seen *recorder) {
		f.Split("m")
		other, runs := f.open(t), 0
		err := c.Txn(context.WithValue(t.Context(), pathKey{}, "request"), func(tx *client.Tx) error {
			_, _ = tx.Get([]byte("z"))
			if runs++; runs == 1 {
				must[client.Version](t)(other.Put(t.Context(), []byte("z"), nil))
				f.Fates(refuse(kv.VerbReserve, 1, clienttest.Ignore))
			}
			tx.Put([]byte("k"), nil)
			tx.Put([]byte("z"), nil)
			return nil
		})
		reports, paths := seen.take()
		if want := "request/Txn/Tx.Get request/Txn/Tx.Get request/Txn"; err != nil || paths != want {
			t.Fatalf("reported %q, want %q; error %v", paths, want, err)
		}
		get, txn := reports[1], reports[2]
		if string(get.Key) != "z" || get.Attempts != 1 || get.Requests != 1 || get.Waits != (client.Waits{}) {
			t.Errorf("get: %+v", get)
		}
		if txn.Outcome != client.OutcomeOK || txn.Attempts != 2 || string(txn.ContendedKey) != "z" ||
			txn.Waits.Locks == 0 || txn.Waits.Locks > txn.Duration {
			t.Errorf("transaction: %+v", txn)
		}
	})
}

// refuse gives the first n requests with a verb a fate.
func refuse(verb kv.Verb, n int, fate clienttest.Fate) func(int, *kv.Request) clienttest.Fate {
	return func(_ int, r *kv.Request) clienttest.Fate {
		if r.Verb != verb || n == 0 {
			return clienttest.Serve
		}
		n--
		return fate
	}
}

func TestRetriesCountForACallAndForItsTransaction(t *testing.T) {
	observed(t, func(t *testing.T, f fakeCluster, c *client.Client, seen *recorder) {
		f.Fates(refuse(kv.VerbGet, 1, clienttest.Refuse))
		_ = c.Txn(t.Context(), func(tx *client.Tx) error {
			_, err := tx.Get([]byte("k"))
			tx.Put([]byte("k"), nil)
			return err
		})
		reports, _ := seen.take()
		get, txn := reports[0], reports[1]
		if get.Attempts < 2 || get.Retries != get.Attempts-1 || get.Requests != get.Attempts ||
			get.Duration == 0 || get.Waits != (client.Waits{Backoff: get.Duration}) {
			t.Errorf("get: %+v", get)
		}
		if txn.Attempts != 1 || txn.Retries != get.Retries || txn.Requests != get.Requests+1 ||
			txn.Waits != get.Waits {
			t.Errorf("transaction: %+v", txn)
		}
	})
}

func TestAnElectionCountsOnceForAllKeysOfABatch(t *testing.T) {
	observed(t, func(t *testing.T, f fakeCluster, c *client.Client, seen *recorder) {
		f.Stop(1)
		f.Stop(2)
		synctest.Wait()
		time.AfterFunc(3*time.Second, func() { _ = f.Restart(2) })
		var ops []client.Op
		for i := range 50 {
			ops = append(ops, client.GetOp(fmt.Append(nil, "missing", i)))
		}
		c.Batch(t.Context(), ops)
		if r := seen.last(); r.Size != 50 || r.Outcome != client.OutcomeNotFound || r.Duration == 0 ||
			r.Waits.Leader != r.Duration || r.Waits.Backoff != 0 {
			t.Errorf("%+v", r)
		}
	})
}

func TestASlowRangeLookupIsAWait(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f, seen := startFake(t, 3), new(recorder)
		slow := grpc.WithChainUnaryInterceptor(func(
			ctx context.Context, method string, request, reply any, conn *grpc.ClientConn,
			invoke grpc.UnaryInvoker, opts ...grpc.CallOption,
		) error {
			if strings.HasSuffix(method, "/Lookup") {
				time.Sleep(100 * time.Millisecond)
			}
			return invoke(ctx, method, request, reply, conn, opts...)
		})
		c := open(t, f.Server, f.dialer(), client.WithDialOptions(slow), client.WithObserver(seen))
		must[client.Version](t)(c.Put(t.Context(), []byte("k"), nil))
		if r := seen.last(); r.Duration == 0 || r.Waits != (client.Waits{Lookup: r.Duration}) {
			t.Errorf("%+v", r)
		}
	})
}

func TestAReadOfALockedKeyNamesIt(t *testing.T) {
	observed(t, func(t *testing.T, f fakeCluster, c *client.Client, seen *recorder) {
		f.Split("m")
		f.Fates(refuse(kv.VerbResolve, 1, clienttest.Ignore))
		_, err := f.open(t).If().Then(client.PutOp([]byte("k"), nil), client.PutOp([]byte("z"), nil)).
			Run(t.Context())
		if err != nil {
			t.Fatal(err)
		}
		must[client.Result](t)(c.Get(t.Context(), []byte("z")))
		if r := seen.last(); string(r.ContendedKey) != "z" || r.Waits.Locks == 0 || r.Waits.Admission != 0 {
			t.Errorf("%+v", r)
		}
	})
}

func TestOutcomesHoldNoValues(t *testing.T) {
	observed(t, func(t *testing.T, f fakeCluster, c *client.Client, seen *recorder) {
		ctx, k := t.Context(), []byte("k")
		expect := func(want client.Outcome) client.Report {
			t.Helper()
			r := seen.last()
			conflict, _ := errors.AsType[*client.ConflictError](r.Err)
			if r.Outcome != want || r.Err == nil || strings.Contains(r.Err.Error(), "secret") ||
				conflict != nil && conflict.Value != nil {
				t.Errorf("want %s without values, got %+v", want, r)
			}
			return r
		}
		_, err := c.CompareAndSwap(ctx, k, nil, nil)
		if r := expect(client.OutcomeConflict); string(r.ContendedKey) != "k" {
			t.Errorf("the contended key is %q", r.ContendedKey)
		}
		if conflict, _ := errors.AsType[*client.ConflictError](err); string(conflict.Value) != "secret" {
			t.Errorf("the caller's error has lost its value: %+v", conflict)
		}
		_ = c.Txn(ctx, func(*client.Tx) error { return fmt.Errorf("secret: %w", err) })
		expect(client.OutcomeConflict)
		_ = c.Txn(ctx, func(*client.Tx) error { return errors.New("secret") })
		expect(client.OutcomeAborted)
		panics(t, func() { _ = c.Txn(ctx, func(*client.Tx) error { panic("secret") }) })
		expect(client.OutcomeAborted)
		c.Batch(ctx, []client.Op{client.GetOp([]byte("missing")), client.GetOp(nil), client.GetOp(k)})
		expect(client.OutcomeInvalid)
		first(c.WatchKey(ctx, nil))
		expect(client.OutcomeInvalid)

		watching, cancel := context.WithCancel(ctx)
		defer cancel()
		for range c.WatchKey(watching, k) {
			cancel()
		}
		expect(client.OutcomeCanceled)

		limited, stop := context.WithTimeout(ctx, time.Second)
		defer stop()
		f.Fates(refuse(kv.VerbPut, 100, clienttest.LoseAnswer))
		_, _ = c.Put(limited, k, []byte("secret"))
		expect(client.OutcomeUnknown)
		_, _ = c.Get(limited, k)
		expect(client.OutcomeUnavailable)
	})
}

func TestEachLoopIsACallWithItsOwnTime(t *testing.T) {
	observed(t, func(t *testing.T, f fakeCluster, c *client.Client, seen *recorder) {
		f.Split("m")
		must[client.Version](t)(c.Put(t.Context(), []byte("z"), nil))
		rows := c.Scan(t.Context(), []byte("a"), nil)
		for range 2 {
			seen.take()
			for row := range rows {
				_, _ = c.Get(t.Context(), row.Key)
				time.Sleep(time.Second)
			}
			reports, paths := seen.take()
			if paths != "Get Get Scan" {
				t.Fatalf("reported %q", paths)
			}
			if r := reports[2]; r.Rows != 2 || r.InLoop != 2*time.Second || r.Duration != r.InLoop ||
				r.Attempts != 1 || string(r.Key) != "a" {
				t.Errorf("%+v", r)
			}
		}
	})
}

func panics(t *testing.T, f func()) {
	t.Helper()
	defer func() {
		if recover() == nil {
			t.Error("the panic did not reach the caller")
		}
	}()
	f()
}

func TestAnObserverMayPanicBlockOrCallTheClient(t *testing.T) {
	observed(t, func(t *testing.T, _ fakeCluster, c *client.Client, seen *recorder) {
		ctx, k := t.Context(), []byte("n")
		add := func() { _, _ = c.Add(ctx, k, 1) }
		seen.onStart = func(context.Context) { panic("start") }
		panics(t, add)
		seen.onStart, seen.onEnd = nil, func(context.Context) { panic("end") }
		panics(t, add)
		seen.take()

		seen.onEnd = func(ctx context.Context) { _, _ = c.Add(ctx, k, 10) }
		seen.onStart = seen.onEnd
		_ = c.View(ctx, func(r client.Reader) error { _, err := r.Get(k); return err })
		if _, paths := seen.take(); paths != "View/Tx.Get View" {
			t.Errorf("reported %q", paths)
		}

		resume := make(chan struct{})
		seen.onStart, seen.onEnd = nil, func(ctx context.Context) {
			if ctx.Value(pathKey{}) == "Add" {
				<-resume
			}
		}
		go add()
		synctest.Wait()
		if got := must[client.Result](t)(c.Get(ctx, k)); string(got.Value) != "42" {
			t.Errorf("the sum is %s, want 42", got.Value)
		}
		close(resume)
	})
}
