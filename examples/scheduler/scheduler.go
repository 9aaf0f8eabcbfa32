package main

import (
	"context"
	"encoding/json"
	"fmt"
	"time"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/client/recipes"
)

// Task is a periodic task that pays one coin each time it runs. The queue holds its next run.
type Task struct {
	Name  string        `json:"name"`
	Every time.Duration `json:"every"`
	Due   time.Time     `json:"due"`  // time of this run
	Runs  int           `json:"runs"` // earlier runs
	Times int           `json:"times"`
}

// Run is the record of one run.
type Run struct {
	Name    string    `json:"name"`
	Due     time.Time `json:"due"`
	Attempt int       `json:"attempt"`
	By      string    `json:"by"`
}

// Scheduler runs a plan's tasks. Any number of schedulers may share a plan.
type Scheduler struct {
	Name      string
	Endpoints []string
	Plan      string        // part of every key's prefix
	Work      time.Duration // how long a run takes
	Timeout   time.Duration // how long a run waits for a scheduler that has stopped responding

	c     *client.Client
	queue *recipes.Queue
}

func (s *Scheduler) key(kind, name string) []byte {
	return []byte("scheduler-example/" + s.Plan + "/" + kind + "/" + name)
}

func (s *Scheduler) open(ctx context.Context) (err error) {
	s.c, err = client.Open(ctx, s.Endpoints)
	s.queue = recipes.NewQueue(s.c, s.key("queue", ""))
	return err
}

// Run runs tasks as they become due, until ctx ends. It prints a line when it starts one.
func (s *Scheduler) Run(ctx context.Context) error {
	if err := s.open(ctx); err != nil {
		return err
	}
	defer func() { _ = s.c.Close() }()
	o := recipes.WorkOptions{Concurrency: 2, Timeout: s.Timeout}
	return s.queue.Work(ctx, o, func(ctx context.Context, job *recipes.Job) error {
		var task Task
		if err := json.Unmarshal(job.Body, &task); err != nil {
			return job.SetAside(ctx, err) // another attempt would not help
		}
		fmt.Println(task.Name)
		select {
		case <-time.After(s.Work): // slow work belongs outside the transaction
			return s.pay(ctx, job, task)
		case <-ctx.Done():
			return ctx.Err()
		}
	})
}

// pay finishes a run. One transaction applies its effect, records it, and schedules the next run.
// It therefore does not matter when a scheduler dies, or how late it notices that it has lost its
// claim.
func (s *Scheduler) pay(ctx context.Context, job *recipes.Job, task Task) error {
	run, err := json.Marshal(Run{Name: task.Name, Due: task.Due, Attempt: job.Attempt, By: s.Name})
	if err != nil {
		return err
	}
	task.Runs, task.Due = task.Runs+1, task.Due.Add(task.Every)
	return s.c.Txn(ctx, func(tx *client.Tx) error {
		if err := job.FinishIn(tx); err != nil {
			return err
		}
		tx.Add(s.key("coins", task.Name), 1)
		tx.Put(s.key("run", fmt.Sprintf("%s/%06d", task.Name, task.Runs)), run)
		if task.Runs == task.Times {
			return nil
		}
		return s.schedule(tx, task)
	})
}

func (s *Scheduler) schedule(tx *client.Tx, task Task) error {
	body, err := json.Marshal(task)
	if err == nil {
		_, err = s.queue.ScheduleIn(tx, recipes.At(task.Due), body)
	}
	return err
}
