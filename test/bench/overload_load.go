package main

import (
	"context"
	"fmt"
	"sync"
	"time"
)

// outcome is the result of one load on one node.
type outcome struct {
	offered, rate        float64 // calls per second: started, and completed within their deadline
	failed               int     // including those of the warm-up
	firstErr             error
	nodeCores, toolCores float64
	peakBytes            float64
	died                 bool
}

func (o outcome) String() string {
	memory := count(int(o.peakBytes)>>20) + " MiB"
	if o.died {
		memory = "**died**"
	}
	return fmt.Sprintf("%s (%s failed, %s)", number(o.rate), count(o.failed), memory)
}

func (o outcome) details() string {
	text := fmt.Sprintf("%s calls/s; node %.2f cores, load tool %.2f", number(o.rate), o.nodeCores, o.toolCores)
	if o.failed > 0 {
		text += fmt.Sprintf("; %d failed, the first with: %v", o.failed, o.firstErr)
	}
	return text
}

// loadWindow runs one load, and counts the calls that complete between its warm-up and its end.
// Later ones do not count, because a node that has collapsed recovers when calls stop arriving.
type loadWindow struct {
	deadline, warmup, duration time.Duration

	began time.Time
	calls sync.WaitGroup

	mu                sync.Mutex
	completed, failed int
	firstErr          error
}

func (w *loadWindow) length() time.Duration { return w.warmup + w.duration }

// sleepUntil waits until the given time since the start, and reports whether the load continues.
func (w *loadWindow) sleepUntil(ctx context.Context, at time.Duration) bool {
	select {
	case <-time.After(min(at, w.length()) - time.Since(w.began)):
	case <-ctx.Done():
	}
	return ctx.Err() == nil && max(at, time.Since(w.began)) < w.length()
}

// call makes a call that was due at the given time since the start, and reports its success.
func (w *loadWindow) call(ctx context.Context, read largeRead, due time.Duration) bool {
	ctx, cancel := context.WithDeadline(ctx, w.began.Add(due+w.deadline))
	defer cancel()
	err := read(ctx)
	ended := time.Since(w.began)
	if err == nil && ended > due+w.deadline {
		err = context.DeadlineExceeded
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	switch {
	case ended >= w.length():
	case err != nil:
		if w.failed++; w.failed == 1 {
			w.firstErr = err
		}
	case ended >= w.warmup:
		w.completed++
	}
	return err == nil
}

func (w *loadWindow) run(ctx context.Context, start func(context.Context)) outcome {
	// With a timeout instead, the node would see shorter deadlines on the last calls.
	ctx, cancel := context.WithCancel(ctx)
	w.began = time.Now()
	start(ctx)
	w.sleepUntil(ctx, w.length())
	cancel()
	w.calls.Wait()
	rate := float64(w.completed) / w.duration.Seconds()
	return outcome{rate: rate, failed: w.failed, firstErr: w.firstErr}
}

// openLoop starts calls at even intervals, on each client in turn.
func (w *loadWindow) openLoop(ctx context.Context, clients []largeRead, rate float64) outcome {
	due := func(i int) time.Duration {
		return time.Duration(float64(i) * float64(time.Second) / rate)
	}
	o := w.run(ctx, func(ctx context.Context) {
		for i := 0; w.sleepUntil(ctx, due(i)); i++ {
			w.calls.Go(func() { w.call(ctx, clients[i%len(clients)], due(i)) })
		}
	})
	o.offered = rate
	return o
}

// closedLoop keeps one call in flight on each client. The clients start one after another, because
// calls that complete in waves would make the rate depend on where the window ends.
func (w *loadWindow) closedLoop(ctx context.Context, clients []largeRead) outcome {
	const backoff = 20 * time.Millisecond
	return w.run(ctx, func(ctx context.Context) {
		for i, read := range clients {
			next := w.warmup / 2 * time.Duration(i) / time.Duration(len(clients))
			w.calls.Go(func() {
				for w.sleepUntil(ctx, next) {
					if !w.call(ctx, read, time.Since(w.began)) {
						next = time.Since(w.began) + backoff
					}
				}
			})
		}
	})
}
