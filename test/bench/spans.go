package main

import (
	"cmp"
	"context"
	"fmt"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/stats"

	"github.com/flotilla-kv/flotilla/client"
)

// spanRoundTrip is the distance between the client and the nodes.
const spanRoundTrip = 50 * time.Millisecond

// spans measures what a distant client pays to start a scan or a watch of all ranges.
func spans(b *bench) {
	ranges := cmp.Or(b.ranges, 10_000)
	s := b.startFlotilla(b.bin, "flotilla", fixedRanges()...)
	s.start("presplit", "--ranges", fmt.Sprint(ranges), "--spread", "--wait=2h").wait()
	_, err := s.Open().Put(b.ctx, []byte("first"), nil)
	b.must(err)
	s.awaitIdle()
	t := b.table(fmt.Sprintf("%s ranges on three nodes, %v from the client; %s.",
		count(ranges), spanRoundTrip, b.medians()),
		"until", "range cache", "round trips", "messages sent", "messages received")
	var messages messageCounter
	var ended messageCount // read before the iterator cleans up
	scan := func(c *client.Client) {
		for _, err := range c.Scan(b.ctx, nil, nil) {
			b.must(err)
			ended = messages.read()
			return
		}
		b.Fatal("the scan returned no row")
	}
	watch := func(c *client.Client) {
		for _, err := range c.Watch(b.ctx, nil, nil) {
			b.must(err)
			ended = messages.read()
			return
		}
	}
	results := map[string]series{}
	for range b.runs {
		open := func() *client.Client {
			c, err := client.Open(b.ctx, s.Endpoints(), client.WithDialOptions(
				grpc.WithContextDialer(dialDistant), grpc.WithStatsHandler(&messages)))
			b.must(err)
			return c
		}
		measure := func(name string, c *client.Client, f func(*client.Client)) {
			began := messages.read()
			f(c)
			if results[name] == nil {
				results[name] = series{}
			}
			results[name].add("trips", float64(ended.at.Sub(began.at))/float64(spanRoundTrip))
			results[name].add("sent", float64(ended.sent-began.sent))
			results[name].add("received", float64(ended.received-began.received))
			s.awaitIdle()
		}
		c := open()
		measure("cold scan", c, scan)
		b.must(c.Close())
		c = open()
		measure("cold watch", c, watch) // this fills the cache
		measure("warm scan", c, scan)
		measure("warm watch", c, watch)
		b.must(c.Close())
	}
	for _, row := range [][3]string{
		{"warm scan", "a scan's first row", "full"}, {"cold scan", "a scan's first row", "empty"},
		{"warm watch", "a watch has started", "full"}, {"cold watch", "a watch has started", "empty"},
	} {
		m := results[row[0]]
		t.row(row[1], row[2], m.median("trips"), m.median("sent"), m.median("received"))
	}
}

// messageCounter counts the gRPC messages of a client.
type messageCounter struct{ sent, received atomic.Int64 }

type messageCount struct {
	at             time.Time
	sent, received int64
}

func (m *messageCounter) read() messageCount {
	return messageCount{time.Now(), m.sent.Load(), m.received.Load()}
}

// HandleRPC implements stats.Handler.
func (m *messageCounter) HandleRPC(_ context.Context, event stats.RPCStats) {
	switch event.(type) {
	case *stats.OutPayload:
		m.sent.Add(1)
	case *stats.InPayload:
		m.received.Add(1)
	}
}

// TagRPC implements stats.Handler.
func (*messageCounter) TagRPC(ctx context.Context, _ *stats.RPCTagInfo) context.Context {
	return ctx
}

// TagConn implements stats.Handler.
func (*messageCounter) TagConn(ctx context.Context, _ *stats.ConnTagInfo) context.Context {
	return ctx
}

// HandleConn implements stats.Handler.
func (*messageCounter) HandleConn(context.Context, stats.ConnStats) {}
