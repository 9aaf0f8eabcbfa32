package kvcmd

import "sync"

// importWriters writes lines concurrently, but those of one key in order, so that the last line for
// a key wins. It starts a goroutine only if all are busy, so the limiter bounds their number.
type importWriters struct {
	write   func(importLine)
	idle    chan importLine // unbuffered
	running sync.WaitGroup

	mu sync.Mutex
	// later has an entry for each key that is being written, with the lines that wait for that.
	later map[string][]importLine
}

func newImportWriters(write func(importLine)) *importWriters {
	return &importWriters{
		write: write, idle: make(chan importLine), later: map[string][]importLine{},
	}
}

// add starts to write a line. It never blocks.
func (w *importWriters) add(l importLine) {
	w.mu.Lock()
	waiting, busy := w.later[string(l.key)]
	if busy {
		waiting = append(waiting, l)
	}
	w.later[string(l.key)] = waiting
	w.mu.Unlock()
	if busy {
		return
	}
	select {
	case w.idle <- l:
	default:
		w.running.Go(func() {
			w.writeKey(l)
			for l := range w.idle {
				w.writeKey(l)
			}
		})
	}
}

// writeKey writes a line, and then the lines that wait for it.
func (w *importWriters) writeKey(l importLine) {
	for more := true; more; {
		w.write(l)
		w.mu.Lock()
		waiting := w.later[string(l.key)]
		if more = len(waiting) > 0; more {
			l, waiting[0] = waiting[0], importLine{}
			w.later[string(l.key)] = waiting[1:]
		} else {
			delete(w.later, string(l.key))
		}
		w.mu.Unlock()
	}
}

// wait returns when all lines are written. add must not be called again.
func (w *importWriters) wait() {
	close(w.idle)
	w.running.Wait()
}
