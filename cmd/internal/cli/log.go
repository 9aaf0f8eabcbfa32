package cli

import (
	"bytes"
	"fmt"
	"io"
	"regexp"
	"sync"
	"sync/atomic"
	"time"
)

// The process that reads a service's output can exit or stall at any time, for example when a log
// collector restarts or a pager is waiting for input. The service must neither exit nor block when
// that happens.
//
// By default it would do one or the other: the Go runtime exits on a broken stdout or stderr pipe
// unless the program itself ignores SIGPIPE, and a full pipe blocks log calls while they hold the
// logger's lock.

const (
	// outputTimeout is how long a write waits for the output to accept a line.
	outputTimeout = time.Second
	oneLineSlot   = 1
)

// Syslog priorities, as the line prefixes that journald interprets and removes. See sd-daemon(3).
const (
	priorityError   = "<3>"
	priorityWarning = "<4>"
	priorityInfo    = "<6>"
	priorityDebug   = "<7>"
)

// severity matches the start of a slog record in either format, a command's warning, or its error.
var severity = regexp.MustCompile(`^(?:time=\S+ level=|\{"time":"[^"]+","level":")?(DEBUG|WARN|ERROR|warning|flotilla:|flotilla-node:)`)

func priorityOf(line []byte) string {
	match := severity.FindSubmatch(line)
	if match == nil {
		return priorityInfo
	}
	switch string(match[1]) {
	case "DEBUG":
		return priorityDebug
	case "WARN", "warning":
		return priorityWarning
	}
	return priorityError
}

// Log writes one line at a time and waits for each, so that the last lines before an exit
// are not lost. If a write takes longer than outputTimeout, later lines are dropped until it
// completes, and their count is then reported. It is safe for concurrent use.
type Log struct {
	to      io.Writer
	journal bool
	timeout time.Duration
	slot    chan struct{} // held during a write
	dropped atomic.Uint64
	stuck   atomic.Bool
	writes  sync.WaitGroup
}

// NewLog returns a Log. If it writes to journald, it gives each line its priority.
func NewLog(to io.Writer) *Log {
	return &Log{
		to: to, journal: isJournal(to), timeout: outputTimeout,
		slot: make(chan struct{}, oneLineSlot),
	}
}

// Write never fails, and blocks for at most the timeout.
func (w *Log) Write(line []byte) (int, error) {
	w.write(priorityOf(line), line)
	return len(line), nil
}

// Warn writes a line that is a warning, although its text does not say so.
func (w *Log) Warn(line string) { w.write(priorityWarning, []byte(line+"\n")) }

func (w *Log) write(priority string, line []byte) {
	timer := time.NewTimer(w.timeout)
	defer timer.Stop()
	if !w.acquire(timer.C) {
		w.dropped.Add(1)
		return
	}
	w.stuck.Store(false)
	written := make(chan struct{})
	dropped := w.dropped.Swap(0)
	text := w.text(dropped, priority, line)
	w.writes.Go(func() {
		if _, err := w.to.Write(text); err != nil { // such as a full disk; a later line reports it
			w.dropped.Add(dropped + 1)
		}
		<-w.slot
		close(written)
	})
	select {
	case <-written:
	case <-timer.C:
		w.stuck.Store(true)
	}
}

// acquire takes the write slot and reports whether it succeeded. If the slot is free, it succeeds
// even after the timeout, because the timeout may have been caused by a pause of this process
// rather than by a stalled reader.
func (w *Log) acquire(late <-chan time.Time) bool {
	select {
	case w.slot <- struct{}{}:
		return true
	default:
	}
	if w.stuck.Load() {
		return false
	}
	select {
	case w.slot <- struct{}{}:
		return true
	case <-late:
		w.stuck.Store(true)
		return false
	}
}

// text returns a copy of line, preceded by a notice if lines were dropped.
func (w *Log) text(dropped uint64, priority string, line []byte) []byte {
	var text []byte
	if dropped > 0 {
		notice := fmt.Appendf(nil, "%d lines were dropped because this output was full or not being read\n", dropped)
		text = w.appendLines(nil, priorityWarning, notice)
	}
	return w.appendLines(text, priority, line)
}

func (w *Log) appendLines(text []byte, priority string, lines []byte) []byte {
	for line := range bytes.Lines(lines) {
		if w.journal {
			text = append(text, priority...)
		}
		text = append(text, line...)
	}
	return text
}
