package bubble

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"math"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/client/recipes"
	"github.com/flotilla-kv/flotilla/internal/access"
	"github.com/flotilla-kv/flotilla/ops"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/proto/metapb"
	"github.com/flotilla-kv/flotilla/test/testseed"
	"github.com/flotilla-kv/flotilla/test/wait"
)

const jobPrefix, resultPrefix, jobTimeout = "jobs/", "results/", time.Second

// jobSite is a cluster whose queue spans several ranges, and whose nodes' clocks differ. Its
// workers have permissions only for the queue and the results.
type jobSite struct {
	*Site
	certs           string
	retries, fenced atomic.Int32
}

func newJobSite(w *World) *jobSite {
	s := &jobSite{certs: w.t.TempDir()}
	s.Site = w.SecureSite("a", 3, ClockOffsets(0, 100*time.Millisecond, -100*time.Millisecond))
	for _, key := range []string{jobPrefix + "item.job/", jobPrefix + "item/", resultPrefix} {
		s.await("a split", func(ctx context.Context) error {
			return onlyError(ops.Call(ctx, s.Client(), adminpb.AdminClient.SplitRange,
				&adminpb.SplitRangeRequest{Key: kv.UserKey(nil, []byte(key))}))
		})
	}
	w.check(w.ca.IssueClient(s.certs, "worker", certificateDays))
	for _, prefix := range []string{jobPrefix, resultPrefix} {
		grant := &metapb.AccessGrant{Prefix: []byte(prefix), Rights: uint32(access.Read | access.Write)}
		w.check(onlyError(ops.Call(w.t.Context(), s.Client(), adminpb.AccessClient.ChangeAccess,
			&adminpb.ChangeAccessRequest{Changes: []*adminpb.AccessChange{
				{Name: "worker", What: &adminpb.AccessChange_Grant{Grant: grant}},
			}})))
	}
	w.Separate(4*time.Millisecond, s.Site, s.Site)
	return s
}

// startWorker runs work in a process, which must not end by itself.
func (s *jobSite) startWorker(work func(context.Context, *client.Client, *recipes.Queue) error) *Process {
	return s.Spawn("worker", func(ctx context.Context, p *Process) error {
		c, err := client.Open(ctx, endpoints(s.IPs()), client.WithCertificate(s.certs, ""), p.Dialer())
		if err == nil {
			defer context.AfterFunc(ctx, func() { _ = c.Close() })()
			defer func() { _ = c.Close() }()
			err = work(ctx, c, recipes.NewQueue(c, []byte(jobPrefix)))
		}
		if ctx.Err() == nil {
			s.w.t.Errorf("a worker ended: %v", err)
		}
		return err
	})
}

// storeResult writes another key for each start of a job, so that no result hides a second one.
func storeResult(ctx context.Context, c *client.Client, job *recipes.Job) error {
	key := fmt.Appendf(nil, "%s%s/%s", resultPrefix, job.Body, rand.Text())
	return c.Txn(ctx, func(tx *client.Tx) error {
		tx.Put(key, nil)
		return job.FinishIn(tx)
	})
}

func (s *jobSite) work(ctx context.Context, c *client.Client, q *recipes.Queue) error {
	o := recipes.WorkOptions{Concurrency: 3, Timeout: jobTimeout, MaxAttempts: math.MaxInt}
	o.Backoff = func(int) time.Duration { return jobTimeout }
	o.OnError = func(*recipes.Job, error) {}
	return q.Work(ctx, o, func(ctx context.Context, job *recipes.Job) error {
		if job.Attempt > 1 {
			s.retries.Add(1)
		}
		time.Sleep(time.Duration(job.ID%4) * jobTimeout / 6) // some need an extension
		return storeResult(ctx, c, job)
	})
}

// stall is a worker that is paused in each job, until another has claimed it.
func (s *jobSite) stall(ctx context.Context, c *client.Client, q *recipes.Queue) error {
	for ctx.Err() == nil {
		job, err := q.Claim(ctx, recipes.ClaimOptions{Timeout: jobTimeout, MaxAttempts: math.MaxInt})
		time.Sleep(2 * jobTimeout)
		if err == nil && errors.Is(storeResult(ctx, c, job), recipes.ErrClaimLost) {
			s.fenced.Add(1)
		}
	}
	return nil
}

func TestEveryJobHasOneResultAlthoughWorkersAndNodesAreKilled(t *testing.T) {
	Run(t, func(t *testing.T, w *World) {
		const rounds, perRound = 30, 6
		s, ctx, rng := newJobSite(w), t.Context(), testseed.Source(t)
		q := recipes.NewQueue(s.Client(), []byte(jobPrefix))
		workers := []*Process{s.startWorker(s.work), s.startWorker(s.work), s.startWorker(s.work)}
		s.startWorker(s.stall)
		for round := range rounds {
			var bodies [][]byte
			for i := range perRound {
				bodies = append(bodies, fmt.Append(nil, round*perRound+i))
			}
			w.check(q.Put(ctx, bodies[2:]...))
			w.check(onlyError(q.Schedule(ctx, recipes.After(jobTimeout/4), bodies[:2]...)))
			victim := &workers[round%len(workers)]
			(*victim).AbortAfter(1 + rng.IntN(12)) // at any step of a claim, an extension or a finish
			time.Sleep(time.Duration(rng.IntN(100)) * time.Millisecond)
			switch node := s.Nodes[round/10]; round % 10 {
			case 2:
				node.Kill()
			case 6:
				node.Start()
			}
			time.Sleep(jobTimeout / 2)
			(*victim).Abort()
			*victim = s.startWorker(s.work)
		}
		wait.NoError(t, "an empty queue", func() error {
			time.Sleep(jobTimeout)
			for row, err := range s.Client().ScanPrefix(ctx, []byte(jobPrefix+"item")) {
				return errors.Join(err, fmt.Errorf("%s is left", row.Key))
			}
			return nil
		})
		time.Sleep(2 * jobTimeout) // for the stalled worker
		results := map[string]int{}
		for row, err := range s.Client().ScanPrefix(ctx, []byte(resultPrefix)) {
			w.check(err)
			results[strings.Split(string(row.Key), "/")[1]]++
		}
		for i := range rounds * perRound {
			if n := results[fmt.Sprint(i)]; n != 1 {
				t.Errorf("job %d has %d results", i, n)
			}
		}
		t.Logf("%d starts were retries, and %d late results were refused", s.retries.Load(), s.fenced.Load())
		if s.retries.Load() == 0 || s.fenced.Load() == 0 {
			t.Error("the faults had no effect")
		}
	})
}
