package main

import (
	"context"
	"fmt"
	"os"
	"runtime"
	"slices"
	"sync"
	"testing"
	"time"
)

// bench is a running section. It implements the part of testing.TB that package testcluster uses,
// so Fatal ends the section and cleanups run however it ends. It is not safe for concurrent use.
type bench struct {
	testing.TB // always nil; embedded to satisfy the interface
	*options

	name     string
	ctx      context.Context
	cleanups []func()
	failed   bool
	missed   error // the targets that a complete result does not meet
	tables   []*table
	profiled int // number of measurements that were profiled
}

// execute calls f and then the cleanups. If limit is positive, the context ends after that time.
func (b *bench) execute(ctx context.Context, limit time.Duration, f func(*bench)) {
	var cancel context.CancelFunc
	b.ctx, cancel = context.WithCancel(ctx)
	if limit > 0 {
		defer time.AfterFunc(limit, cancel).Stop()
	}
	var group sync.WaitGroup
	group.Go(func() {
		defer func() {
			if cause := recover(); cause != nil {
				b.Errorf("panic: %v", cause)
			}
		}()
		f(b)
	})
	group.Wait()
	if b.failed && b.ctx.Err() != nil {
		b.Logf("interrupted or timed out")
	}
	cancel()
	b.cleanUpAfter(0)
}

// cleanUpAfter runs and removes all cleanups but the first n, newest first.
func (b *bench) cleanUpAfter(n int) {
	for _, cleanup := range slices.Backward(b.cleanups[n:]) {
		cleanup()
	}
	b.cleanups = b.cleanups[:n]
}

// Helper does nothing.
func (b *bench) Helper() {}

// Context returns a context that is cancelled when the section times out or is interrupted.
func (b *bench) Context() context.Context { return b.ctx }

// Cleanup registers f to run after the section.
func (b *bench) Cleanup(f func()) { b.cleanups = append(b.cleanups, f) }

// Failed reports whether the section has failed.
func (b *bench) Failed() bool { return b.failed }

// Logf writes a progress message to standard error.
func (b *bench) Logf(format string, args ...any) {
	logf("%s: %s", b.name, fmt.Sprintf(format, args...))
}

// Errorf marks the section as failed.
func (b *bench) Errorf(format string, args ...any) {
	b.failed = true
	b.Logf(format, args...)
}

// Fatalf marks the section as failed and ends it.
func (b *bench) Fatalf(format string, args ...any) {
	b.Errorf(format, args...)
	runtime.Goexit()
}

// Fatal is like Fatalf.
func (b *bench) Fatal(args ...any) { b.Fatalf("%s", fmt.Sprint(args...)) }

// TempDir creates a directory under .dist, because the system's temporary directory may be on
// tmpfs.
func (b *bench) TempDir() string {
	b.must(os.MkdirAll(".dist", 0o755))
	dir, err := os.MkdirTemp(".dist", "bench-")
	b.must(err)
	b.Cleanup(func() { _ = os.RemoveAll(dir) })
	return dir
}

func (b *bench) must(err error) {
	if err != nil {
		b.Fatal(err)
	}
}

func (b *bench) sleep(d time.Duration) {
	select {
	case <-time.After(d):
	case <-b.ctx.Done():
		b.Fatal(b.ctx.Err())
	}
}

// table adds a table to the section's output.
func (b *bench) table(caption string, header ...string) *table {
	t := &table{caption: caption, header: header, logf: b.Logf}
	b.tables = append(b.tables, t)
	return t
}

// concurrency returns the flag of flotilla-loadtest for a section with one concurrency level.
func (b *bench) concurrency() []string {
	return []string{"--clients", fmt.Sprint(orDefault(b.clients, 512)[0])}
}

// orDefault returns the list given by a flag, or the section's default if it is empty.
func orDefault[T any](given []T, fallback ...T) []T {
	if len(given) > 0 {
		return given
	}
	return fallback
}

// needDuration fails a section whose -duration is too short to yield a result.
func (b *bench) needDuration(minimum time.Duration) {
	if b.duration < minimum {
		b.Fatalf("this section needs a -duration of at least %v", minimum)
	}
}
