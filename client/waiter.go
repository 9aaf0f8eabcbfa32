package client

import (
	"github.com/flotilla-kv/flotilla/client/core"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// waiter is a waiting caller. It can be pooled, since the core drops a call before it calls Done.
type waiter struct {
	call     core.Call
	response kv.Response // once done is signalled
	done     chan struct{}
	cause    error // why the client ended the call; nil: it did not

	prev, next *waiter // in a list
}

// oneResponse is a buffer that lets those who end a call go on without blocking.
const oneResponse = 1

// newWaiter returns a waiter whose call moves from one list of the client to the other.
func (c *Client) newWaiter() any {
	w := &waiter{done: make(chan struct{}, oneResponse)}
	w.call.Done = func(r *kv.Response) {
		w.response = *r
		c.mu.waiting.remove(w)
		c.mu.done.push(w)
	}
	return w
}

// waiters is a list of waiters, each of which is in one list at most.
type waiters struct{ first, last *waiter }

func (l *waiters) push(w *waiter) {
	w.prev, w.next = l.last, nil
	if l.last == nil {
		l.first = w
	} else {
		l.last.next = w
	}
	l.last = w
}

func (l *waiters) remove(w *waiter) {
	if w.prev == nil {
		l.first = w.next
	} else {
		w.prev.next = w.next
	}
	if w.next == nil {
		l.last = w.prev
	} else {
		w.next.prev = w.prev
	}
}

// wake wakes all callers in the list. As soon as one is awake, its waiter may be in use again.
func (l *waiters) wake() {
	for w := l.first; w != nil; {
		next := w.next
		w.done <- struct{}{}
		w = next
	}
}
