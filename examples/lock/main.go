//go:build unix

// Command lock shows why a distributed lock needs a fencing token.
//
//	make cluster
//	go run ./examples/lock
//
// Several worker processes write to a ledger under a lock. One is frozen while it holds the lock.
// When its session expires, the next worker acquires the lock and writes. The first one then
// resumes and writes as if nothing had happened, but its token is stale, so the ledger rejects the
// line. Try stopping a node while it runs (scripts/cluster kill 2).
package main

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"net/http"
	"os"
	"os/exec"
	"os/signal"
	"path/filepath"
	"strings"
	"sync"
	"syscall"
	"time"

	"golang.org/x/sync/errgroup"
)

// workerVariable is the environment variable that passes a worker's configuration to a child
// process.
const workerVariable = "LOCK_EXAMPLE_WORKER"

func main() {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	if err := start(ctx); err != nil {
		fmt.Fprintln(os.Stderr, "lock:", err)
		os.Exit(1)
	}
}

func start(ctx context.Context) error {
	if task := os.Getenv(workerVariable); task != "" {
		var w Worker
		if err := json.Unmarshal([]byte(task), &w); err != nil {
			return err
		}
		return w.Run(ctx)
	}
	endpoints := os.Getenv("FLOTILLA_ENDPOINTS")
	if endpoints == "" {
		endpoints = "127.0.0.1:7001,127.0.0.1:7002,127.0.0.1:7003"
	}
	flag.StringVar(&endpoints, "endpoints", endpoints, "comma-separated addresses of cluster nodes")
	workers := flag.Int("workers", 3, "number of workers (at least 2)")
	turns := flag.Int("turns", 3, "number of times each worker takes the lock")
	ttl := flag.Duration("ttl", 2*time.Second, "how long a lock outlives an unresponsive worker")
	flag.Parse()
	if *workers < 2 || *turns < 1 {
		return errors.New("-workers must be at least 2, and -turns at least 1")
	}
	dir, err := os.MkdirTemp("", "ledger")
	if err != nil {
		return err
	}
	defer func() { _ = os.RemoveAll(dir) }()
	ledger, err := OpenLedger(filepath.Join(dir, "ledger"))
	if err != nil {
		return err
	}
	defer func() { _ = ledger.Close() }()
	w := Worker{Endpoints: strings.Split(endpoints, ","), TTL: *ttl, Turns: *turns}
	return (&demo{ledger: ledger, out: os.Stdout}).run(ctx, w, *workers)
}

// demo forwards the workers' writes to the ledger. It freezes the first worker that writes, resumes
// it after another has written, and prints what happens.
type demo struct {
	ledger *Ledger
	out    io.Writer
	began  time.Time

	onFreeze func(worker string) // optional

	mu      sync.Mutex
	workers map[string]*os.Process
	frozen  string
	others  chan struct{} // closed when another worker has written
	woken   bool
	late    int // number of rejected lines
}

// run starts the workers and waits for them to exit.
func (s *demo) run(ctx context.Context, w Worker, workers int) error {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		return err
	}
	handler := http.NewCrossOriginProtection().Handler(s) // web pages must not write to the ledger
	server := &http.Server{Handler: handler, ReadHeaderTimeout: time.Minute}
	var serving sync.WaitGroup
	serving.Go(func() { _ = server.Serve(listener) }) // returns when the server is closed
	defer serving.Wait()
	defer func() { _ = server.Close() }()
	w.Ledger = "http://" + listener.Addr().String()
	w.Lock = fmt.Sprintf("lock-example/%x", rand.Uint64())
	s.workers, s.others, s.began = make(map[string]*os.Process), make(chan struct{}), time.Now()
	all, inner := errgroup.WithContext(ctx)
	for i := range workers {
		one := w
		one.Name = fmt.Sprintf("worker %d", i+1)
		all.Go(func() error { return s.start(inner, one) })
	}
	if err := all.Wait(); err != nil {
		return cmp.Or(context.Cause(ctx), err)
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	fmt.Fprintf(s.out, "all workers finished; stale writes rejected by the ledger: %d\n", s.late)
	return nil
}

// start runs a worker in a child process.
func (s *demo) start(ctx context.Context, w Worker) error {
	task, err := json.Marshal(w)
	if err != nil {
		return err
	}
	program, err := os.Executable()
	if err != nil {
		return err
	}
	p := exec.CommandContext(ctx, program)
	p.Env = append(os.Environ(), workerVariable+"="+string(task))
	p.Stderr = os.Stderr
	s.mu.Lock() // delays the worker's first write until it is registered
	err = p.Start()
	s.workers[w.Name] = p.Process
	s.mu.Unlock()
	if err == nil {
		err = p.Wait()
	}
	if err != nil {
		return fmt.Errorf("%s: %w", w.Name, err)
	}
	return nil
}

// ServeHTTP handles a worker's write.
func (s *demo) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	var e Entry
	if err := json.NewDecoder(r.Body).Decode(&e); err != nil {
		http.Error(w, err.Error(), http.StatusBadRequest)
		return
	}
	switch err := s.write(r.Context(), e); {
	case errors.Is(err, ErrLate):
		http.Error(w, err.Error(), http.StatusConflict)
	case err != nil:
		http.Error(w, err.Error(), http.StatusInternalServerError)
	}
}

func (s *demo) write(ctx context.Context, e Entry) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if err := s.ledger.Write(e); err != nil {
		s.late++
		s.print(e, "REFUSED, "+err.Error())
		return err
	}
	s.print(e, e.Text)
	switch {
	case s.frozen == "":
		return s.freeze(ctx, e)
	case !s.woken && e.Worker != s.frozen:
		s.woken = true
		close(s.others)
	}
	return nil
}

func (s *demo) print(e Entry, what string) {
	since := time.Since(s.began).Seconds()
	fmt.Fprintf(s.out, "%5.1f s  token %-3d %s  %s\n", since, e.Token, e.Worker, what)
}

// freeze suspends a worker's process until another worker has written. The worker is still waiting
// for the response to its first write, so it makes its second write when it resumes. REQUIRES: mu
// is held.
func (s *demo) freeze(ctx context.Context, e Entry) error {
	s.frozen = e.Worker
	p := s.workers[e.Worker]
	if err := p.Signal(syscall.SIGSTOP); err != nil {
		return err
	}
	s.print(e, "is frozen while holding the lock")
	s.mu.Unlock()
	if s.onFreeze != nil {
		s.onFreeze(e.Worker)
	}
	select {
	case <-s.others:
	case <-ctx.Done(): // the worker has been killed
	}
	s.mu.Lock()
	if ctx.Err() != nil {
		return ctx.Err()
	}
	s.print(e, "wakes up, and believes it still holds the lock")
	return p.Signal(syscall.SIGCONT)
}
