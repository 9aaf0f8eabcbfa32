package recipes_test

import (
	"context"
	"errors"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/client/clienttest"
	"github.com/flotilla-kv/flotilla/client/recipes"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// work starts a worker as another process. The result stops it. Without OnError, errors fail the test.
func (q *jobTest) work(o recipes.WorkOptions, handle func(context.Context, *recipes.Job) error) func() {
	if o.OnError == nil {
		o.OnError = func(_ *recipes.Job, err error) { q.Error(err) }
	}
	ctx, cancel := context.WithCancel(q.ctx)
	var worker sync.WaitGroup
	worker.Go(func() {
		if err := q.other().Work(ctx, o, handle); err != nil {
			q.Error(err)
		}
	})
	stop := func() { cancel(); worker.Wait() }
	q.Cleanup(stop)
	return stop
}

func ignoreError(*recipes.Job, error) {}

func TestWorkersRunJobsAtOnceAndStartEachOnce(t *testing.T) {
	runJobTest(t, func(q *jobTest) {
		const workers, slots, rounds = 4, 8, 3
		q.s.Split(jobs + "item.job/")
		q.s.Split(jobs + "item/")
		q.must(q.Put(q.ctx, numbered("a", 0, workers*slots*rounds)...))
		var starts atomic.Int32
		o := recipes.WorkOptions{Concurrency: slots}
		for range workers {
			q.work(o, func(ctx context.Context, job *recipes.Job) error {
				starts.Add(1)
				time.Sleep(2 * recipes.DefaultClaimTimeout)
				return q.store(ctx, job)
			})
		}
		time.Sleep(recipes.DefaultClaimTimeout)
		for round := range rounds + 1 {
			if got, want := int(starts.Load()), workers*slots*min(round+1, rounds); got != want {
				q.Fatalf("%d jobs have started in round %d, want %d", got, round, want)
			}
			time.Sleep(2 * recipes.DefaultClaimTimeout)
		}
		q.wantResults(workers * slots * rounds)
		q.wantEmpty()
	})
}

func TestFailingJobsBlockNoOther(t *testing.T) {
	runJobTest(t, func(q *jobTest) {
		q.put("fails", "panics", "malformed", "a", "b")
		var done, reported atomic.Int32
		o := recipes.WorkOptions{MaxAttempts: 4, OnError: func(*recipes.Job, error) { reported.Add(1) }}
		q.work(o, func(ctx context.Context, job *recipes.Job) error {
			switch string(job.Body) {
			case "fails":
				return errors.New("no")
			case "panics":
				panic("oh")
			case "malformed":
				return job.SetAside(ctx, errors.New("never"))
			}
			done.Add(1)
			return nil
		})
		synctest.Wait()
		if done.Load() != 2 {
			q.Errorf("%d jobs are done before the first retry", done.Load())
		}
		time.Sleep(5 * time.Second) // the delays are about 1, 2 and 4 s
		q.wantDead("malformed 1 never")
		time.Sleep(time.Minute)
		q.wantDead("fails 4 no", "panics 4 panic: oh", "malformed 1 never")
		if done.Load() != 2 || reported.Load() != 8 {
			q.Errorf("%d jobs are done, and %d errors reported", done.Load(), reported.Load())
		}
	})
}

func TestAStoppedWorkerReleasesItsJobsAfterTheGracePeriod(t *testing.T) {
	runJobTest(t, func(q *jobTest) {
		q.put("2m", "1h", "1s")
		o := recipes.WorkOptions{Concurrency: 2, Grace: 3 * time.Minute}
		stop := q.work(o, func(ctx context.Context, job *recipes.Job) error {
			d, _ := time.ParseDuration(string(job.Body))
			select {
			case <-time.After(d):
				return q.store(ctx, job)
			case <-ctx.Done():
				return ctx.Err()
			}
		})
		synctest.Wait()
		stop()
		q.wantResults(1)
		for range 2 {
			job, err := q.TryClaim(q.ctx, threeAttempts)
			if q.must(err); job.Attempt != 1 || job.LastError != "" {
				q.Errorf("%s has attempt %d, after %q", job.Body, job.Attempt, job.LastError)
			}
		}
	})
}

func TestAWorkerThatStopsDuringAClaimHidesNoJob(t *testing.T) {
	runJobTest(t, func(q *jobTest) {
		q.put("a")
		ctx, cancel := context.WithCancel(q.ctx)
		defer cancel()
		q.s.Fates(func(_ int, r *kv.Request) clienttest.Fate {
			if !commits(r) || ctx.Err() != nil {
				return clienttest.Serve
			}
			cancel()
			return clienttest.CutAfter
		})
		q.must(q.Work(ctx, recipes.WorkOptions{}, func(context.Context, *recipes.Job) error {
			q.Error("a job was started")
			return nil
		}))
		q.claim("a", 1)
	})
}

func TestAHandlerLearnsThatItsClaimIsLost(t *testing.T) {
	runJobTest(t, func(q *jobTest) {
		causes := make(chan error, 3)
		q.work(recipes.WorkOptions{OnError: ignoreError}, func(ctx context.Context, job *recipes.Job) error {
			if job.Attempt == 1 {
				<-ctx.Done()
			}
			causes <- context.Cause(ctx)
			return ctx.Err()
		})
		id := q.schedule(0, nil)
		time.Sleep(time.Second)
		q.must(q.Delete(q.ctx, id))
		q.wantError("the context of a deleted job", <-causes, recipes.ErrClaimLost)

		q.put("a")
		time.Sleep(time.Second)
		q.s.Fates(func(int, *kv.Request) clienttest.Fate { return clienttest.Refuse })
		q.wantError("the context in an outage", <-causes, recipes.ErrClaimLost)
		q.s.Fates(nil)
		q.wantError("the context after the outage", <-causes, nil)
	})
}

func TestAWorkerEndsWithItsClient(t *testing.T) {
	runJobTest(t, func(q *jobTest) {
		time.AfterFunc(time.Second, func() { _ = q.c.Close() })
		nothing := func(context.Context, *recipes.Job) error { return nil }
		q.wantError("Work", q.Work(q.ctx, recipes.WorkOptions{}, nothing), client.ErrClosed)
	})
}

func TestIdleWorkersNeitherPollNorAllWake(t *testing.T) {
	runJobTest(t, func(q *jobTest) {
		const workers, n = 16, 50
		q.schedule(time.Hour, nil)
		for range workers {
			q.work(recipes.WorkOptions{Concurrency: 4}, q.store)
		}
		synctest.Wait()
		looks := q.countLooks()
		time.Sleep(2 * time.Minute)
		if got := looks(); got != 0 {
			q.Errorf("idle workers looked %d times", got)
		}
		for _, body := range numbered("a", 0, n) {
			q.put(string(body))
			time.Sleep(200 * time.Millisecond)
		}
		// The producer reads the floor too, and so does the winner when it looks for another job.
		got := looks() - 2*n
		if q.Logf("%d looks", got); got > workers*n/2 {
			q.Errorf("%d workers looked %d times for %d jobs", workers, got, n)
		}
		q.wantResults(n)
	})
}

func TestWaitingClaimsOfOneQueueAllGetAJob(t *testing.T) {
	runJobTest(t, func(q *jobTest) {
		const n = 8
		var claimers sync.WaitGroup
		for range n {
			claimers.Go(func() {
				job, err := q.Claim(q.ctx, threeAttempts)
				q.must(err)
				q.must(q.store(q.ctx, job))
			})
		}
		synctest.Wait()
		q.must(q.Put(q.ctx, numbered("a", 0, n)...))
		claimers.Wait()
		q.wantResults(n)
		ctx, cancel := context.WithTimeout(q.ctx, time.Second)
		defer cancel()
		_, err := q.Claim(ctx, threeAttempts)
		q.wantError("a claim of an empty queue", err, context.DeadlineExceeded)
	})
}
