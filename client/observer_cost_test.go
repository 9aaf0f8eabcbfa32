//go:build !race && !invariants

package client_test

import (
	"context"
	"fmt"
	"testing"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/client/clienttest"
)

// Each of these calls ends before it sends anything, so that only its own allocations count. They
// are those of its arguments and its error, and were the same before calls could be observed.
func TestNoObserverCostsNoAllocation(t *testing.T) {
	c := open(t, clienttest.Start(t, 1))
	ended, cancel := context.WithCancel(t.Context())
	cancel()
	k, long, rows := []byte("k"), make([]byte, client.MaxKeyBytes+2), 0
	tx := c.Begin(t.Context())
	defer tx.Rollback()
	tx.Put(k, nil)
	for _, call := range []struct {
		name string
		want float64
		run  func()
	}{
		{"Get", 3, func() { _, _ = c.Get(ended, k) }},
		{"Put", 4, func() { _, _ = c.Put(ended, k, k) }},
		{"GetAll", 0, func() { _, _ = c.GetAll(ended) }},
		{"Batch", 0, func() { c.Batch(ended, nil) }},
		{"Txn", 9, func() { _ = c.Txn(ended, func(*client.Tx) error { return nil }) }},
		{"Tx.Get", 1, func() { _, _ = tx.Get(k) }},
		{"Scan", 6, func() {
			for range c.Scan(ended, k, nil) {
				rows++
			}
		}},
		{"Tx.Scan", 3, func() {
			for range tx.Scan(long, nil) {
				rows++
			}
		}},
		{"Watch", 7, func() {
			for range c.Watch(ended, k, nil) {
				rows++
			}
		}},
	} {
		if got := testing.AllocsPerRun(100, call.run); got > call.want {
			t.Errorf("%s allocates %v times, want %v", call.name, got, call.want)
		}
	}
}

type idleObserver struct{}

func (idleObserver) Start(ctx context.Context, _ client.Call) context.Context { return ctx }

func (idleObserver) End(context.Context, client.Report) {}

// BenchmarkObserver is BenchmarkClient's get, without an observer and with one that does nothing.
func BenchmarkObserver(b *testing.B) {
	endpoints := startQuickNodes(b)
	for _, observer := range []client.Observer{nil, idleObserver{}} {
		b.Run(fmt.Sprint("set=", observer != nil), func(b *testing.B) {
			c, err := client.Open(b.Context(), endpoints, client.WithObserver(observer))
			if err != nil {
				b.Fatal(err)
			}
			defer c.Close() //nolint:errcheck // nothing is kept
			b.ReportAllocs()
			b.ResetTimer()
			before := cpuTime(b)
			callInTurns(b, 512, func(ctx context.Context, key []byte) error {
				_, err := c.Get(ctx, key)
				return err
			})
			b.ReportMetric(float64(cpuTime(b)-before)/float64(b.N), "cpu-ns/op")
		})
	}
}
