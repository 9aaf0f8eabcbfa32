package console

import (
	"context"
	"sync/atomic"
	"time"

	"golang.org/x/sync/singleflight"
)

// cache shares an expensive query among requests, so that more tabs put no more load on a cluster.
type cache[T any] struct {
	maxAge, timeout time.Duration
	fetch           func(context.Context) (*T, error)

	flight singleflight.Group
	last   atomic.Pointer[cacheEntry[T]]
}

type cacheEntry[T any] struct {
	value   *T
	fetched time.Time
}

// get returns a value that is at most maxAge old. Callers must not modify it.
func (c *cache[T]) get(ctx context.Context) (*T, error) {
	if value := c.peek(c.maxAge); value != nil {
		return value, nil
	}
	value, err, _ := c.flight.Do("", func() (any, error) {
		// Other requests may be waiting for this query when the one that started it is cancelled.
		ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), c.timeout)
		defer cancel()
		value, err := c.fetch(ctx)
		if err == nil {
			c.last.Store(&cacheEntry[T]{value, time.Now()})
		}
		return value, err
	})
	return value.(*T), err
}

// peek returns the last value without waiting, or nil if it is older than maxAge.
func (c *cache[T]) peek(maxAge time.Duration) *T {
	if e := c.last.Load(); e != nil && time.Since(e.fetched) < maxAge {
		return e.value
	}
	return nil
}
