package main

import (
	"fmt"
	"slices"
	"time"

	"github.com/flotilla-kv/flotilla/client"
)

const (
	// expiryLoadRate is a low estimate of the keys that expirySection writes per second.
	expiryLoadRate = 10_000
	expiryBatch    = 500
	// expiryProbeInterval is the time between the probe's requests.
	expiryProbeInterval = 2 * time.Millisecond
)

// expirySection lets all records expire in the same millisecond. A probe reads and writes other
// keys in their ranges, first while nothing else happens and then until the last one is deleted.
func expirySection(b *bench) {
	t := b.table(fmt.Sprintf("%s keys with %d-byte values expire at the same time on three nodes. One client alternates puts and gets of other keys among them, one every %v.",
		count(b.records), b.valueSize, expiryProbeInterval),
		"phase", "seconds", "put p50 ms", "put p99 ms", "get p50 ms", "get p99 ms", "server CPU cores")
	s := b.startFlotilla(b.bin, "flotilla")
	c := s.Open()
	at := time.Now().Add(2*b.duration + time.Duration(b.records/expiryLoadRate+1)*time.Second)
	value := make([]byte, b.valueSize)
	for from := 0; from < b.records; from += expiryBatch {
		var ops []client.Op
		for i := from; i < min(from+expiryBatch, b.records); i++ {
			ops = append(ops, client.PutOp(fmt.Appendf(nil, "e/%09d", i), value, client.ExpiresAt(at)))
		}
		for _, r := range c.Batch(b.Context(), ops) {
			b.must(r.Err)
		}
	}
	if time.Until(at) < b.duration {
		b.Fatalf("the keys were written at less than %d a second", expiryLoadRate)
	}
	b.sleep(time.Until(at) - b.duration)
	s.probeExpiry(t, c, "before", func() bool { return !time.Now().Before(at) })
	s.probeExpiry(t, c, "until all are deleted", func() bool {
		return s.counter("flotilla_keys_expired_total") >= float64(b.records)
	})
}

// probeExpiry adds a row for the requests that it makes until done, which it calls every 250 ms.
func (s *store) probeExpiry(t *table, c *client.Client, phase string, done func() bool) {
	b, began := s.b, time.Now()
	before, _ := s.Usage()
	var puts, gets []time.Duration
	for i, checked := 0, began; ; i++ {
		key := fmt.Appendf(nil, "e/%09d/probe", i*7919%b.records)
		start := time.Now()
		_, err := c.Put(b.Context(), key, key)
		b.must(err)
		puts = append(puts, time.Since(start))
		b.sleep(expiryProbeInterval)
		start = time.Now()
		_, err = c.Get(b.Context(), key)
		b.must(err)
		gets = append(gets, time.Since(start))
		b.sleep(expiryProbeInterval)
		if time.Since(checked) >= 250*time.Millisecond {
			if checked = time.Now(); done() {
				break
			}
		}
	}
	after, _ := s.Usage()
	took := time.Since(began).Seconds()
	millis := func(list []time.Duration, percentile int) string {
		slices.Sort(list)
		return number(list[len(list)*percentile/100].Seconds() * 1000)
	}
	t.row(phase, number(took), millis(puts, 50), millis(puts, 99), millis(gets, 50),
		millis(gets, 99), number((after-before).Seconds()/took))
}
