package nodecmd

import (
	"fmt"
	"io"
	"os/signal"
	"sync"
	"sync/atomic"
	"syscall"
	"time"
)

// What reads this process's output may go away or stop reading at any time: a log
// collector that is replaced, a terminal that is closed, a pager. None of that is a
// reason to stop serving, nor to wait.
//
// By default it would be: the Go runtime ends a process that writes to a broken pipe on
// stdout or stderr, SIGHUP ends it without handing its leaders over, and a full pipe
// blocks whoever writes a line of the log, under the logger's lock.

const (
	// outputPatience is how long the writer of a line waits for the system to take it.
	outputPatience = time.Second
	oneLineSlot    = 1
)

// outliveReaders has the process go on when its terminal or the reader of its output is
// gone: writes to a broken pipe fail, and nothing else happens.
func outliveReaders() { signal.Ignore(syscall.SIGPIPE, syscall.SIGHUP) }

// patientWriter passes lines on, one at a time, and waits for each until it is written,
// so that the last words before an end are said. If that takes longer than outputPatience
// the lines that follow are dropped until it is done; then their number is said. Safe for
// concurrent use.
type patientWriter struct {
	to       io.Writer
	patience time.Duration
	turn     chan struct{} // holds a mark while a write is under way
	dropped  atomic.Uint64
	stuck    atomic.Bool
	writes   sync.WaitGroup
}

func newPatientWriter(to io.Writer) *patientWriter {
	return &patientWriter{to: to, patience: outputPatience, turn: make(chan struct{}, oneLineSlot)}
}

// Write never fails and never waits for longer than the patience.
func (w *patientWriter) Write(line []byte) (int, error) {
	timer := time.NewTimer(w.patience)
	defer timer.Stop()
	if !w.takeTurn(timer.C) {
		w.dropped.Add(1)
		return len(line), nil
	}
	w.stuck.Store(false)
	written := make(chan struct{})
	text := w.text(line)
	w.writes.Go(func() {
		_, _ = w.to.Write(text) // nobody is left to be told
		<-w.turn
		close(written)
	})
	select {
	case <-written:
	case <-timer.C:
		w.stuck.Store(true)
	}
	return len(line), nil
}

// takeTurn takes a turn that is free, however late it is: a process that stood still has lost its
// patience, but not its reader.
func (w *patientWriter) takeTurn(late <-chan time.Time) bool {
	select {
	case w.turn <- struct{}{}:
		return true
	default:
	}
	if w.stuck.Load() {
		return false
	}
	select {
	case w.turn <- struct{}{}:
		return true
	case <-late:
		w.stuck.Store(true)
		return false
	}
}

// text is the line, which its owner will use again, behind the count of those dropped.
func (w *patientWriter) text(line []byte) []byte {
	var text []byte
	if n := w.dropped.Swap(0); n > 0 {
		text = fmt.Appendf(nil, "%d lines were dropped: nobody read this output\n", n)
	}
	return append(text, line...)
}
