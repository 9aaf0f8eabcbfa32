package recipes_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"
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

// jobTest is a queue in a cluster with a fake clock.
type jobTest struct {
	*testing.T
	*recipes.Queue
	ctx context.Context
	s   *clienttest.Server
	c   *client.Client
}

func runJobTest(t *testing.T, f func(*jobTest)) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		s, c := startWithFakeClock(t)
		ctx, cancel := context.WithTimeout(t.Context(), 24*time.Hour)
		defer cancel()
		f(&jobTest{t, recipes.NewQueue(c, []byte(jobs)), ctx, s, c})
	})
}

// other returns the queue as another process would have it.
func (q *jobTest) other() *recipes.Queue { return recipes.NewQueue(q.c, []byte(jobs)) }

func (q *jobTest) must(err error) {
	q.Helper()
	must(q.T, err)
}

func (q *jobTest) wantError(what string, err, want error) {
	q.Helper()
	if !errors.Is(err, want) {
		q.Fatalf("%s returned %v, want %v", what, err, want)
	}
}

func (q *jobTest) put(bodies ...string) {
	q.Helper()
	for _, body := range bodies {
		q.must(q.Put(q.ctx, []byte(body)))
	}
}

func (q *jobTest) schedule(d time.Duration, bodies ...[]byte) int64 {
	q.Helper()
	id, err := q.Schedule(q.ctx, recipes.After(d), bodies...)
	q.must(err)
	return id
}

// threeAttempts are the terms of most claims in these tests.
var threeAttempts = recipes.ClaimOptions{Timeout: time.Minute, MaxAttempts: 3}

func (q *jobTest) claim(body string, attempt int) *recipes.Job {
	q.Helper()
	job, err := q.TryClaim(q.ctx, threeAttempts)
	q.must(err)
	if string(job.Body) != body || job.Attempt != attempt {
		q.Fatalf("claimed attempt %d of %.20q, want %d of %.20q", job.Attempt, job.Body, attempt, body)
	}
	return job
}

func (q *jobTest) wantNoneDue() {
	q.Helper()
	_, err := q.TryClaim(q.ctx, threeAttempts)
	q.wantError("TryClaim", err, client.ErrNotFound)
}

// wantEmpty checks that no job has left a key.
func (q *jobTest) wantEmpty() {
	q.Helper()
	for row, err := range q.c.ScanPrefix(q.ctx, []byte(jobs+"item")) {
		q.Fatalf("the key %q is left: %v", row.Key, err)
	}
}

func (q *jobTest) dead() (all []string) {
	q.Helper()
	for job, err := range q.DeadJobs(q.ctx) {
		q.must(err)
		text, _, _ := strings.Cut(job.Error, "\n")
		all = append(all, fmt.Sprintf("%s %d %s", job.Body, job.Attempts, text))
	}
	return all
}

func (q *jobTest) wantDead(want ...string) {
	q.Helper()
	if got := q.dead(); !slices.Equal(got, want) {
		q.Fatalf("the dead jobs are %q, want %q", got, want)
	}
}

// count adds up f over all later requests. The result returns the sum, and resets it.
func (q *jobTest) count(f func(*kv.Request) int) func() int {
	var mu sync.Mutex
	sum := 0
	q.s.Fates(func(_ int, r *kv.Request) clienttest.Fate {
		mu.Lock()
		defer mu.Unlock()
		sum += f(r)
		return clienttest.Serve
	})
	return func() int {
		mu.Lock()
		defer mu.Unlock()
		defer func() { sum = 0 }()
		return sum
	}
}

func commits(r *kv.Request) bool { return r.Verb == kv.VerbAtomic || r.Verb == kv.VerbCommit }

// countLooks counts the transactions that look for a job.
func (q *jobTest) countLooks() func() int {
	return q.count(func(r *kv.Request) int {
		if r.Verb == kv.VerbGet && bytes.HasSuffix(r.Key, []byte(jobs+"floor")) {
			return 1
		}
		return 0
	})
}

// store finishes a job with a result, which is a counter.
func (q *jobTest) store(ctx context.Context, job *recipes.Job) error {
	return q.c.Txn(ctx, func(tx *client.Tx) error {
		tx.Add(append([]byte("results/"), job.Body...), 1)
		return job.FinishIn(tx)
	})
}

func (q *jobTest) wantResults(want int) {
	q.Helper()
	for row, err := range q.c.ScanPrefix(q.ctx, []byte("results/")) {
		if want--; string(row.Value) != "1" {
			q.Errorf("%s was stored %s times: %v", row.Key, row.Value, err)
		}
	}
	if want != 0 {
		q.Errorf("%d results are missing", want)
	}
}

func TestAClaimHidesItsJobUntilItExpires(t *testing.T) {
	runJobTest(t, func(q *jobTest) {
		q.put("", "b")
		stale := q.claim("", 1)
		late := q.claim("b", 1)
		time.Sleep(59 * time.Second)
		q.wantNoneDue()
		q.must(stale.Extend(q.ctx, 10*time.Second))
		time.Sleep(9 * time.Second)
		q.must(q.store(q.ctx, late)) // no other consumer has found it
		q.wantNoneDue()
		time.Sleep(time.Second)
		job := q.claim("", 2)
		if job.ID != stale.ID || job.LastError != "the claim expired" {
			q.Errorf("job %d returned as %d, after %q", stale.ID, job.ID, job.LastError)
		}
		for range 2 { // before and after the new holder has finished
			for name, err := range map[string]error{
				"FinishIn": q.store(q.ctx, stale), "Extend": stale.Extend(q.ctx, time.Hour),
				"Release": stale.Release(q.ctx, 0), "Fail": stale.Fail(q.ctx, nil, 0),
				"SetAside": stale.SetAside(q.ctx, nil),
			} {
				q.wantError("a stale holder's "+name, err, recipes.ErrClaimLost)
			}
			_ = q.store(q.ctx, job)
		}
		q.wantResults(2)
		q.wantEmpty()
	})
}

func TestAClaimThatIsLostBeforeTheCommitStoresNothing(t *testing.T) {
	runJobTest(t, func(q *jobTest) {
		q.put("a")
		job := q.claim("a", 1)
		q.wantError("the transaction", q.c.Txn(q.ctx, func(tx *client.Tx) error {
			tx.Put([]byte("results/a"), nil)
			if err := job.FinishIn(tx); err != nil {
				return err
			}
			time.Sleep(time.Minute)
			q.claim("a", 2)
			return nil
		}), recipes.ErrClaimLost)
		q.wantResults(0)
	})
}

func TestCallsWithAnUnknownOutcomeCanBeRepeated(t *testing.T) {
	runJobTest(t, func(q *jobTest) {
		unsure := func(call func(context.Context) error) {
			ctx, cancel := context.WithCancel(q.ctx)
			defer cancel()
			q.s.Fates(func(_ int, r *kv.Request) clienttest.Fate {
				if !commits(r) {
					return clienttest.Serve
				}
				cancel()
				return clienttest.LoseAnswer
			})
			q.wantError("the call", call(ctx), client.ErrUnknownOutcome)
			synctest.Wait()
			q.s.Fates(nil)
		}
		q.put("a")
		unsure(func(ctx context.Context) error { _, err := q.Claim(ctx, threeAttempts); return err })
		time.Sleep(time.Minute)
		job := q.claim("a", 2)
		unsure(func(ctx context.Context) error { return job.Extend(ctx, time.Hour) })
		q.must(job.Extend(q.ctx, 2*time.Hour))
		unsure(func(ctx context.Context) error { return q.store(ctx, job) })
		q.wantError("the second commit", q.store(q.ctx, job), recipes.ErrClaimLost)
		q.wantResults(1)
		q.wantEmpty()
	})
}

func TestJobsAreSetAsideAfterTheirLastAttempt(t *testing.T) {
	runJobTest(t, func(q *jobTest) {
		q.put("fails")
		q.must(q.claim("fails", 1).Release(q.ctx, 0))
		for attempt := 1; attempt <= 3; attempt++ {
			q.must(q.claim("fails", attempt).Fail(q.ctx, fmt.Errorf("error %d", attempt), time.Second))
			q.wantNoneDue()
			time.Sleep(time.Second)
		}
		q.put("crashes")
		for attempt := 1; attempt <= 3; attempt++ {
			q.claim("crashes", attempt)
			time.Sleep(time.Minute)
		}
		q.wantNoneDue()
		q.put("malformed")
		job := q.claim("malformed", 1)
		q.must(job.SetAside(q.ctx, errors.New("x"+strings.Repeat("é", 1000))))
		q.wantDead("fails 3 error 3", "crashes 3 the claim expired", "malformed 1 x"+strings.Repeat("é", 511))

		q.must(q.Requeue(q.ctx, job.ID))
		q.wantError("a second Requeue", q.Requeue(q.ctx, job.ID), client.ErrNotFound)
		again := q.claim("malformed", 1)
		q.wantError("the earlier first attempt", job.Finish(q.ctx), recipes.ErrClaimLost)
		q.must(again.Finish(q.ctx))
		for job, err := range q.DeadJobs(q.ctx) {
			q.must(errors.Join(err, q.Delete(q.ctx, job.ID)))
		}
		q.wantEmpty()
	})
}

func TestDeadJobsAreListedInPages(t *testing.T) {
	runJobTest(t, func(q *jobTest) {
		const n = 300
		q.must(q.Put(q.ctx, numbered("a", 0, n)...))
		var want []string
		for _, body := range numbered("a", 0, n) {
			q.must(q.claim(string(body), 1).SetAside(q.ctx, nil))
			want = append(want, string(body)+" 1 ")
		}
		q.wantDead(want...)
	})
}

func TestAJobCanBeDeletedInEveryState(t *testing.T) {
	runJobTest(t, func(q *jobTest) {
		q.put("claimed", "waiting")
		job := q.claim("claimed", 1)
		for _, id := range []int64{job.ID, job.ID + 1, q.schedule(time.Hour, nil)} {
			q.must(q.Delete(q.ctx, id))
			q.wantError("a second Delete", q.Delete(q.ctx, id), client.ErrNotFound)
		}
		q.wantError("Finish", job.Finish(q.ctx), recipes.ErrClaimLost)
		q.wantEmpty()
	})
}

func TestScheduledJobsReachClaimsAndTakesWhenDue(t *testing.T) {
	runJobTest(t, func(q *jobTest) {
		began, aborted := time.Now(), errors.New("aborted")
		for _, outcome := range []error{aborted, nil} {
			q.wantError("the transaction", q.c.Txn(q.ctx, func(tx *client.Tx) error {
				_, err := q.ScheduleIn(tx, recipes.At(began.Add(3*time.Second)), []byte("3"))
				return errors.Join(err, outcome)
			}), outcome)
		}
		q.schedule(4*time.Second, []byte("4"))
		time.AfterFunc(time.Second, func() { q.schedule(time.Second, []byte("2")) }) // while Claim waits
		for _, second := range []int{2, 3, 4} {
			var body []byte
			var err error
			if second == 3 {
				body, err = q.Take(q.ctx)
			} else if job, failed := q.Claim(q.ctx, threeAttempts); failed == nil {
				body, err = job.Body, job.Finish(q.ctx)
			}
			if at := time.Since(began); string(body) != strconv.Itoa(second) || int(at.Seconds()) != second {
				q.Errorf("got %q after %v on the fake clock, want %d: %v", body, at, second, err)
			}
		}
		q.wantEmpty()
	})
}

// Clients of release 0.7.0 use only these keys, and take whatever is in the span of the items.
func TestJobsShareAQueueWithEarlierClients(t *testing.T) {
	runJobTest(t, func(q *jobTest) {
		for key, value := range map[string]string{
			"next": "2002", "floor": "1500", "item/0000000000000002000": "claimed",
			"item/0000000000000002001": "dead", "item/0000000000000002002": "waiting",
		} {
			_, err := q.c.Put(q.ctx, []byte(jobs+key), []byte(value))
			q.must(err)
		}
		q.claim("claimed", 1)
		q.must(q.claim("dead", 1).SetAside(q.ctx, nil))
		if id := q.schedule(time.Hour, nil); id != 2003 {
			q.Errorf("the scheduled job has the ID %d", id)
		}
		for row, err := range q.c.Scan(q.ctx, []byte(jobs+"item/"), []byte(jobs+"item0")) {
			if string(row.Value) != "waiting" {
				q.Errorf("an earlier client would take %q: %v", row.Key, err)
			}
		}
	})
}

func TestQueuesWithOverlappingPrefixesAreSeparate(t *testing.T) {
	runJobTest(t, func(q *jobTest) {
		prefixes := []string{"", "jobs", jobs, jobs + "dead/", jobs + "job/", jobs + "item", jobs + "item."}
		for _, prefix := range prefixes {
			other := recipes.NewQueue(q.c, []byte(prefix))
			_, err := other.Schedule(q.ctx, recipes.After(0), []byte(prefix))
			q.must(errors.Join(err, other.Put(q.ctx, []byte(prefix))))
		}
		for _, prefix := range prefixes {
			q.Queue = recipes.NewQueue(q.c, []byte(prefix))
			q.must(q.claim(prefix, 1).Finish(q.ctx))
			q.must(q.claim(prefix, 1).SetAside(q.ctx, nil))
			q.wantNoneDue()
			q.wantDead(prefix + " 1 ")
		}
	})
}

func TestNeitherItemsNorDueJobsStarveTheOthers(t *testing.T) {
	runJobTest(t, func(q *jobTest) {
		const n = 64
		q.must(q.Put(q.ctx, numbered("item", 0, n)...))
		q.schedule(0, numbered("due", 0, n)...)
		got := map[string]int{}
		for range n {
			job, err := q.TryClaim(q.ctx, threeAttempts)
			q.must(err)
			kind, number, _ := strings.Cut(string(job.Body), " ")
			if number != strconv.Itoa(got[kind]) {
				q.Fatalf("a single consumer got %s after %v", job.Body, got)
			}
			got[kind]++
		}
		if len(got) != 2 {
			q.Errorf("got only %v", got)
		}
	})
}

func TestABodyIsCopiedOnlyByItsFirstClaim(t *testing.T) {
	runJobTest(t, func(q *jobTest) {
		body := strings.Repeat("x", 1<<20)
		q.put(body)
		job := q.claim(body, 1)
		sent := q.count(func(r *kv.Request) int { return r.Size() })
		q.must(errors.Join(job.Extend(q.ctx, time.Hour), job.Fail(q.ctx, nil, 0)))
		q.must(errors.Join(q.claim(body, 2).SetAside(q.ctx, nil), q.Requeue(q.ctx, job.ID)))
		q.must(q.claim(body, 1).Finish(q.ctx))
		if n := sent(); n > len(body)/16 {
			q.Errorf("the client sent %d bytes", n)
		}
	})
}

func TestAClaimReadsNoMoreRowsOfALongQueue(t *testing.T) {
	runJobTest(t, func(q *jobTest) {
		rows := q.count(func(r *kv.Request) int {
			if r.Verb == kv.VerbScan && r.Limit == 0 {
				q.Error("a scan has no limit")
			}
			return 1 + int(r.Limit)
		})
		var costs []int
		for _, n := range []int{10, 1000} {
			q.must(q.Put(q.ctx, make([][]byte, n)...))
			q.schedule(time.Hour, make([][]byte, n)...)
			time.Sleep(time.Second) // for the clean-up of those commits
			rows()
			q.claim("", 1)
			costs = append(costs, rows())
		}
		if costs[0] != costs[1] {
			q.Errorf("the requests and rows of a claim are %v", costs)
		}
	})
}

// The loser's commit is dropped until another claim has taken its job.
func TestAClaimThatLosesItsJobDoesNotQueueForIt(t *testing.T) {
	runJobTest(t, func(q *jobTest) {
		q.put("first", "second")
		var reservations atomic.Int32
		var winner sync.WaitGroup
		lost := false
		q.s.Fates(func(_ int, r *kv.Request) clienttest.Fate {
			if r.Verb == kv.VerbReserve {
				reservations.Add(1)
			}
			if !commits(r) || lost {
				return clienttest.Serve
			}
			lost = true
			winner.Go(func() {
				if _, err := q.other().TryClaim(q.ctx, threeAttempts); err != nil {
					q.Error(err)
				}
			})
			return clienttest.Ignore
		})
		q.claim("second", 1)
		winner.Wait()
		if n := reservations.Load(); n > 0 {
			q.Errorf("the loser sent %d requests for reservations", n)
		}
	})
}

// The producer draws its number first, and commits before or after the claim that raises the floor.
func TestAClaimRaisesTheFloorAboveNoItem(t *testing.T) {
	for _, during := range []bool{false, true} {
		t.Run(fmt.Sprint("commit during the claim: ", during), func(t *testing.T) {
			runJobTest(t, func(q *jobTest) {
				drawn, resume := make(chan struct{}), make(chan struct{})
				announce := sync.OnceFunc(func() { close(drawn) })
				var producer sync.WaitGroup
				producer.Go(func() {
					q.must(q.c.Txn(q.ctx, func(tx *client.Tx) error {
						defer func() { announce(); <-resume }()
						return q.PutIn(q.ctx, tx, []byte("late"))
					}))
				})
				<-drawn
				_, err := q.c.Add(q.ctx, []byte(jobs+"next"), 5000)
				q.must(err)
				q.put("early")
				commit := sync.OnceFunc(func() { close(resume) })
				if during {
					delayed := false
					q.s.Fates(func(_ int, r *kv.Request) clienttest.Fate {
						if !commits(r) || delayed {
							return clienttest.Serve
						}
						delayed = true
						commit()
						return clienttest.Ignore // until the client sends it again
					})
				}
				for range 2 {
					_, err := q.TryClaim(q.ctx, threeAttempts)
					commit()
					producer.Wait()
					q.must(err)
				}
				floor, err := q.c.Get(q.ctx, []byte(jobs+"floor"))
				if !during && string(floor.Value) != "5002" {
					q.Errorf("the floor is %s: %v", floor.Value, err)
				}
			})
		})
	}
}

func TestAJobThatHasLostAKeyBlocksNoOther(t *testing.T) {
	runJobTest(t, func(q *jobTest) {
		id := q.schedule(0, nil, nil, []byte("whole"))
		for i, kind := range []string{"body", "job"} {
			_, err := q.c.Delete(q.ctx, fmt.Appendf(nil, "%sitem.%s/%019d", jobs, kind, id+int64(i)))
			q.must(err)
		}
		q.must(q.claim("whole", 1).Finish(q.ctx))
		for row, err := range q.c.ScanPrefix(q.ctx, []byte(jobs+"item.timer/")) {
			q.Errorf("the timer %q is left: %v", row.Key, err)
		}
	})
}

func TestJobErrors(t *testing.T) {
	runJobTest(t, func(q *jobTest) {
		q.put("a")
		errorOf := func(_ any, err error) error { return err }
		nothing := func(context.Context, *recipes.Job) error { return nil }
		for name, err := range map[string]error{
			"a timeout without a unit": errorOf(q.Claim(q.ctx, recipes.ClaimOptions{Timeout: 30})),
			"negative attempts":        errorOf(q.Claim(q.ctx, recipes.ClaimOptions{MaxAttempts: -1})),
			"an extension by zero":     q.claim("a", 1).Extend(q.ctx, 0),
			"the zero time":            errorOf(q.Schedule(q.ctx, recipes.At(time.Time{}), nil)),
			"a time in microseconds":   errorOf(q.Schedule(q.ctx, recipes.At(time.Unix(1e15, 0)), nil)),
			"negative concurrency":     q.Work(q.ctx, recipes.WorkOptions{Concurrency: -1}, nothing),
			"no handler":               q.Work(q.ctx, recipes.WorkOptions{}, nil),
		} {
			q.wantError(name, err, client.ErrInvalid)
		}
		_, err := q.c.Put(q.ctx, []byte(jobs+"item.timer/01"), nil)
		q.must(err)
		q.wantError("a foreign key", q.Work(q.ctx, recipes.WorkOptions{}, nothing), client.ErrInvalid)
	})
}
