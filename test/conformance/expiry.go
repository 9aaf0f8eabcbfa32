package conformance

import (
	"errors"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/client"
)

// Expiry checks that every kind of write sets, keeps or clears an expiry, and that an expired key
// is absent and reported to watchers.
func Expiry(t *testing.T, c *client.Client) {
	t.Helper()
	ctx, key, value, hour := t.Context(), []byte("expiry/a"), []byte("1"), client.TTL(time.Hour)
	expect := func(what string, expires bool, _ any, err error) client.Result {
		t.Helper()
		r, getErr := c.Get(ctx, key)
		left := r.Expires.Sub(r.Version.Time())
		if err != nil || getErr != nil || r.Expires.IsZero() == expires ||
			expires && (left > time.Hour || left < time.Hour/2) {
			t.Errorf("after %s: %+v, %v, %v", what, r, err, getErr)
		}
		return r
	}
	v, err := c.PutWith(ctx, key, value, hour)
	first := expect("PutWith", true, v, err)
	n, err := c.AddWith(ctx, key, 1, client.TTL(time.Minute))
	if r := expect("AddWith", true, n, err); !r.Expires.Equal(first.Expires) {
		t.Errorf("an addition moved the expiry from %v to %v", first.Expires, r.Expires)
	}
	for what, write := range map[string]func() (any, error){
		"AddWith": func() (any, error) { return c.AddWith(ctx, key, 1, hour) },
		"cas":     func() (any, error) { return c.CompareAndSwap(ctx, key, value, value, hour) },
		"If":      func() (any, error) { return c.If().Then(client.PutOp(key, value, hour)).Run(ctx) },
		"Atomic": func() (any, error) {
			return c.Atomic(ctx, []client.Op{client.PutOp(key, value, hour)})
		},
		"Txn": func() (any, error) {
			return nil, c.Txn(ctx, func(tx *client.Tx) error {
				tx.PutWith(key, value, hour)
				return nil
			})
		},
	} {
		v, err := c.Put(ctx, key, value)
		expect("Put", false, v, err)
		result, err := write()
		expect(what, true, result, err)
	}
	for i, opts := range [][]client.CompareOption{
		{client.TTL(0)}, {client.TTL(-time.Second)}, {client.TTL(client.MaxTTL + 1)},
		{client.ExpiresAt(time.Unix(0, 0))}, {hour, client.ThenDelete()},
	} {
		if _, err := c.PutWith(ctx, key, value, opts...); !errors.Is(err, client.ErrInvalid) {
			t.Errorf("invalid options %d: %v", i, err)
		}
	}
	expiryIsWatched(t, c, key)
}

func expiryIsWatched(t *testing.T, c *client.Client, key []byte) {
	t.Helper()
	ctx, end := t.Context(), append(key[:len(key):len(key)], 0)
	v, err := c.PutWith(ctx, key, []byte("v"), client.TTL(20*time.Millisecond))
	if err != nil {
		t.Fatal(err)
	}
	var events []client.Event
	for batch, err := range c.Watch(ctx, key, end, client.AfterVersion(v-1)) {
		if err != nil {
			t.Fatal(err)
		}
		if events = append(events, batch.Events...); len(events) >= 2 {
			break
		}
	}
	expires := v.Time().Add(20 * time.Millisecond)
	if !events[0].Expires.Equal(expires) || !events[1].Deleted ||
		events[1].Version.Time().Before(expires) {
		t.Errorf("events of a key that expires at %v: %+v", expires, events)
	}
	if _, err := c.Get(ctx, key); !errors.Is(err, client.ErrNotFound) {
		t.Errorf("get of an expired key: %v", err)
	}
	var past []client.KeyValue
	for row, err := range c.Scan(ctx, key, end, client.AtVersion(v)) {
		if err != nil {
			t.Fatal(err)
		}
		past = append(past, row)
	}
	if len(past) != 1 || !past[0].Expires.Equal(expires) {
		t.Errorf("scan from before the expiry: %+v", past)
	}
}
