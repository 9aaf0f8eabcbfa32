// Command scheduler runs periodic tasks exactly once per period, even though schedulers crash.
//
//	make cluster
//	go run ./examples/scheduler
//
// It starts several scheduler processes, which claim the runs from a job queue. It kills some of
// them in the middle of a run, which another scheduler then repeats. Try killing other schedulers,
// or a node (scripts/cluster kill 2).
package main

import (
	"bufio"
	"context"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"io"
	"math/rand/v2"
	"os"
	"os/exec"
	"os/signal"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"time"

	"github.com/flotilla-kv/flotilla/client"
)

// schedulerVariable is the environment variable that passes a scheduler's configuration to a child
// process.
const schedulerVariable = "SCHEDULER_EXAMPLE"

func main() {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	if err := start(ctx); err != nil {
		fmt.Fprintln(os.Stderr, "scheduler:", err)
		os.Exit(1)
	}
}

func start(ctx context.Context) error {
	if task := os.Getenv(schedulerVariable); task != "" {
		var s Scheduler
		if err := json.Unmarshal([]byte(task), &s); err != nil {
			return err
		}
		return s.Run(ctx)
	}
	endpoints := os.Getenv("FLOTILLA_ENDPOINTS")
	if endpoints == "" {
		endpoints = "127.0.0.1:7001,127.0.0.1:7002,127.0.0.1:7003"
	}
	p := demo{out: os.Stdout}
	flag.StringVar(&endpoints, "endpoints", endpoints, "comma-separated addresses of cluster nodes")
	flag.IntVar(&p.schedulers, "schedulers", 3, "number of scheduler processes")
	flag.IntVar(&p.kills, "kills", 2, "number of schedulers to kill")
	flag.IntVar(&p.times, "times", 10, "number of times each of the three tasks runs")
	flag.DurationVar(&p.every, "every", 300*time.Millisecond, "interval between runs of a task")
	flag.DurationVar(&p.work, "work", 50*time.Millisecond, "how long a run takes")
	flag.DurationVar(&p.timeout, "ttl", time.Second, "how long a run waits for an unresponsive scheduler")
	flag.Parse()
	if p.schedulers < 1 || p.times < 1 || p.kills < 0 || p.every <= 0 {
		return errors.New("-schedulers, -times and -every must be positive, and -kills must not be negative")
	}
	return p.run(ctx, strings.Split(endpoints, ","))
}

// demo starts the schedulers, kills some of them, and prints what happens.
type demo struct {
	schedulers, kills, times int
	every, work, timeout     time.Duration
	out                      io.Writer

	mu     sync.Mutex // guards out, kills and starts
	starts int        // runs that were started
}

// run returns when all tasks have completed all their runs.
func (p *demo) run(ctx context.Context, endpoints []string) error {
	s := &Scheduler{Endpoints: endpoints, Work: p.work, Timeout: p.timeout}
	s.Plan = fmt.Sprintf("%x", rand.Uint64())
	if err := s.open(ctx); err != nil {
		return err
	}
	defer func() { _ = s.c.Close() }()
	names := []string{"Ada", "Edsger", "Grace"}
	planned, err := p.plan(ctx, s, names)
	if err != nil {
		return err
	}
	inner, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	var all sync.WaitGroup
	for i := range p.schedulers {
		one := *s
		one.Name = fmt.Sprintf("scheduler %d", i+1)
		if err := p.start(inner, &one, &all, cancel); err != nil {
			cancel(err)
		}
	}
	err = p.follow(inner, s, planned, len(names)*p.times)
	cancel(err)
	all.Wait()
	if err != nil {
		return context.Cause(inner)
	}
	for _, name := range names {
		coins, err := s.c.Get(ctx, s.key("coins", name))
		if err != nil {
			return err
		}
		if string(coins.Value) != strconv.Itoa(p.times) {
			return fmt.Errorf("%s has %s coins instead of %d", name, coins.Value, p.times)
		}
		fmt.Fprintf(p.out, "%s has %s coins, one for each run\n", name, coins.Value)
	}
	return nil
}

// plan schedules the tasks, and returns a position from before their first runs.
func (p *demo) plan(ctx context.Context, s *Scheduler, names []string) (client.Position, error) {
	var noRuns client.Position
	for _, err := range s.c.Scan(ctx, s.key("run", ""), s.key("run", "\xff"),
		client.ReportPosition(&noRuns)) {
		if err != nil {
			return "", err
		}
	}
	return noRuns, s.c.Txn(ctx, func(tx *client.Tx) (err error) {
		for _, name := range names {
			task := Task{Name: name, Every: p.every, Due: time.Now(), Times: p.times}
			err = errors.Join(err, s.schedule(tx, task))
		}
		return err
	})
}

// start runs a scheduler in a child process and restarts it if it dies, like a process supervisor.
func (p *demo) start(
	ctx context.Context, s *Scheduler, all *sync.WaitGroup, cancel context.CancelCauseFunc,
) error {
	task, err := json.Marshal(s)
	if err != nil {
		return err
	}
	program, err := os.Executable()
	if err != nil {
		return err
	}
	process := exec.CommandContext(ctx, program)
	process.Env = append(os.Environ(), schedulerVariable+"="+string(task))
	process.Stderr = os.Stderr
	started, err := process.StdoutPipe()
	if err != nil {
		return err
	}
	if err := process.Start(); err != nil {
		return err
	}
	all.Go(func() {
		for lines := bufio.NewScanner(started); lines.Scan(); {
			if p.shouldKill() {
				_ = process.Process.Kill() // it may already have exited
				break
			}
		}
		err := process.Wait()
		if ctx.Err() != nil {
			return
		}
		p.printf("%s died: %v\n", s.Name, err)
		select {
		case <-ctx.Done():
			return
		case <-time.After(time.Second): // avoid a tight crash loop
		}
		if err := p.start(ctx, s, all, cancel); err != nil {
			cancel(err)
		}
	})
	return nil
}

// shouldKill counts the start of a run, and reports whether to kill its scheduler.
func (p *demo) shouldKill() bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.starts++; p.starts%5 != 0 || p.kills == 0 {
		return false
	}
	p.kills--
	return true
}

func (p *demo) printf(format string, args ...any) {
	p.mu.Lock()
	defer p.mu.Unlock()
	fmt.Fprintf(p.out, format, args...)
}

// follow watches the runs and prints them, until it has seen the given number.
func (p *demo) follow(ctx context.Context, s *Scheduler, after client.Position, runs int) error {
	for b, err := range s.c.Watch(ctx, s.key("run", ""), s.key("run", "\xff"), client.After(after)) {
		if err != nil {
			return err
		}
		for _, e := range b.Events {
			var r Run
			if err := json.Unmarshal(e.Value, &r); err != nil {
				return err
			}
			p.printf("  %s gets a coin from %s in attempt %d, %v late\n", r.Name, r.By, r.Attempt,
				e.Version.Time().Sub(r.Due).Round(time.Millisecond))
			if runs--; runs == 0 {
				return nil
			}
		}
	}
	return ctx.Err()
}
