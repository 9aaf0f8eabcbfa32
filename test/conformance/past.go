package conformance

import (
	"context"
	"errors"
	"fmt"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/client"
)

// The clusters under test use real clocks.
func now() time.Time { return time.Now() } //lint:allow clock the test reads at wall-clock times

func pause(d time.Duration) { time.Sleep(d) } //lint:allow clock writes need distinct times

// Past checks historical reads by version and by time, and stale reads.
func Past(t *testing.T, c *client.Client) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), testTimeout)
	defer cancel()
	var versions []client.Version
	var times []time.Time
	before, err := c.Put(ctx, []byte("before-past"), nil)
	if err != nil {
		t.Fatal(err)
	}
	for i := range 3 {
		var version client.Version
		for _, k := range []string{"past/a", "past/z"} {
			var err error
			if version, err = c.Put(ctx, []byte(k), fmt.Append(nil, i)); err != nil {
				t.Fatal(err)
			}
		}
		versions = append(versions, version)
		times = append(times, version.Time())
		// The next value needs another millisecond, and a leader with a slow clock may stay in one.
		for tick := version; tick.Time().Equal(version.Time()); pause(time.Millisecond) {
			tick = put(ctx, t, c, "before-past", "")
		}
	}
	for i := range versions {
		wantAll(ctx, t, c, fmt.Append(nil, i), client.AtVersion(versions[i]))
		wantAll(ctx, t, c, fmt.Append(nil, i), client.AtTime(times[i]))
	}
	_, err = c.Get(ctx, []byte("past/a"), client.AtVersion(before))
	if !errors.Is(err, client.ErrNotFound) {
		t.Errorf("before the first write: %v", err)
	}
	wantAll(ctx, t, c, []byte("2"), client.AtTime(now()))
	for _, age := range []time.Duration{0, -time.Second} {
		wantAll(ctx, t, c, []byte("2"), client.Stale(age))
	}
	stale(ctx, t, c)
	for what, at := range map[string]client.ReadOption{
		"in an hour": client.AtTime(now().Add(time.Hour)), "never": client.AtTime(time.Time{}),
	} {
		if _, err := c.Get(ctx, []byte("past/a"), at); !errors.Is(err, client.ErrInvalid) {
			t.Errorf("a get %s: %v", what, err)
		}
		for _, err := range c.Scan(ctx, nil, nil, at) {
			if !errors.Is(err, client.ErrInvalid) {
				t.Errorf("a scan %s: %v", what, err)
			}
		}
	}
}

// stale repeats a stale read until it returns the latest write.
func stale(ctx context.Context, t *testing.T, c *client.Client) {
	t.Helper()
	const bound = 50 * time.Millisecond
	pause(2 * bound) // so that earlier writes are older than the bound
	written := now()
	if _, err := c.Put(ctx, []byte("past/a"), []byte("3")); err != nil {
		t.Fatal(err)
	}
	for {
		late := now().Sub(written) > 10*bound // the cluster's clock estimate may lag
		r, err := c.Get(ctx, []byte("past/a"), client.Stale(bound))
		switch {
		case err != nil:
			t.Fatal(err)
		case string(r.Value) == "3":
			return
		case string(r.Value) != "2" || late:
			t.Fatalf("%v after the write, a read with staleness %v returned %q", now().Sub(written), bound,
				r.Value)
		}
	}
}

// wantAll checks that a get and a scan both return the value.
func wantAll(
	ctx context.Context, t *testing.T, c *client.Client, want []byte, at client.ReadOption,
) {
	t.Helper()
	r, err := c.Get(ctx, []byte("past/a"), at)
	if err != nil || string(r.Value) != string(want) {
		t.Errorf("get returned %q, want %q: %v", r.Value, want, err)
	}
	rows := 0
	for row, err := range c.Scan(ctx, []byte("past/"), []byte("past0"), at) {
		if err != nil || string(row.Value) != string(want) {
			t.Errorf("scan returned %q=%q, want %q: %v", row.Key, row.Value, want, err)
		}
		rows++
	}
	if rows != 2 {
		t.Errorf("scan returned %d rows, want 2", rows)
	}
}
