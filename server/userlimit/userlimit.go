// Package userlimit keeps one user from taking all of something that a node has a limit for.
//
// Up to the limit, everybody is admitted, so a user who is alone loses nothing. Beyond it lies a
// reserve, of which a user may hold only as much as is left. One who has filled the limit gets none
// of it, the next user at most half, and the one after that a quarter. Callers without a user
// cannot be told apart, and get none.
package userlimit

import "sync"

// reserveShare divides a limit, to give the usual size of its reserve.
const reserveShare = 8

// Counter counts what each user holds. The zero value is ready, and it is safe for concurrent use.
type Counter struct {
	mu     sync.Mutex
	total  int
	byUser map[string]int
}

// Acquire adds 1 for a user if that fits a limit or its reserve, and reports whether it did.
func (c *Counter) Acquire(user string, limit int) bool {
	return c.AcquireN(user, 1, limit, limit+limit/reserveShare)
}

// AcquireN is like Acquire for n, with a reserve that ends at ceiling.
func (c *Counter) AcquireN(user string, n, limit, ceiling int) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.total+n > limit && (user == "" || c.byUser[user]+n > ceiling-c.total) {
		return false
	}
	c.add(user, n)
	return true
}

// Add adds n regardless of any limit. A negative n releases what the user has acquired.
func (c *Counter) Add(user string, n int) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.add(user, n)
}

func (c *Counter) add(user string, n int) {
	if c.total += n; user == "" {
		return
	}
	if c.byUser == nil {
		c.byUser = map[string]int{}
	}
	if c.byUser[user] += n; c.byUser[user] == 0 {
		delete(c.byUser, user)
	}
}

// Total returns what all users hold.
func (c *Counter) Total() int {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.total
}

// Of returns what a user holds.
func (c *Counter) Of(user string) int {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.byUser[user]
}
