package observe

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"strings"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/flotilla-kv/flotilla/client/plumbing"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// hedgeAfter is how long one address may take before the next is tried as well.
const hedgeAfter = 150 * time.Millisecond

// queryNode queries a node at its own addresses, or through other nodes.
func queryNode[T any](
	ctx context.Context, o *Observer, m membership, n *metapb.NodeDescriptor, q query[T],
) (T, error) {
	id := n.GetNodeId()
	own := []string{cmp.Or(n.GetClientAddress(), n.GetAddress()), n.GetAddress()}
	o.mu.Lock()
	addrs := []string{o.routes[id], own[0], m.entry, own[1]}
	o.mu.Unlock()
	reply, addr, err := race(ctx, o.conns, addrs,
		func(ctx context.Context, conn grpc.ClientConnInterface) (T, error) {
			return q(ctx, conn, id)
		})
	o.mu.Lock()
	defer o.mu.Unlock()
	if o.routes == nil {
		o.routes = map[uint64]string{}
	}
	if o.routes[id] = addr; err != nil {
		delete(o.routes, id)
	}
	return reply, err
}

// race calls f at each address in turn, moving on when one fails or is slow, and returns the first
// reply. It skips empty and repeated addresses. A refusal ends the race, because it does not depend
// on the route. Otherwise the error is that of the first address.
func race[T any](
	ctx context.Context, conns plumbing.Connections, addrs []string,
	f func(context.Context, grpc.ClientConnInterface) (T, error),
) (reply T, addr string, err error) {
	type result struct {
		at    int
		reply T
		err   error
	}
	addrs = distinct(addrs)
	var wg sync.WaitGroup
	defer wg.Wait()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	results, started := make(chan result), 0
	start := func() {
		if started == len(addrs) {
			return
		}
		r := result{at: started}
		started++
		wg.Go(func() {
			r.err = conns.Call(ctx, addrs[r.at],
				func(ctx context.Context, conn grpc.ClientConnInterface) (err error) {
					r.reply, err = f(ctx, conn)
					return err
				})
			select {
			case results <- r:
			case <-ctx.Done():
			}
		})
	}
	hedge := time.NewTicker(hedgeAfter)
	defer hedge.Stop()
	err = context.DeadlineExceeded
	start()
	for ended := 0; ended < started; start() {
		select {
		case <-ctx.Done():
			return reply, "", err
		case <-hedge.C:
		case r := <-results:
			if ended++; r.err == nil || isRefusal(r.err) {
				return r.reply, addrs[r.at], r.err
			}
			if r.at == 0 {
				err = r.err
			}
		}
	}
	return reply, "", err
}

func distinct(addrs []string) (out []string) {
	for _, a := range addrs {
		if a != "" && !slices.Contains(out, a) {
			out = append(out, a)
		}
	}
	return out
}

// cause describes a failed call in a few plain words. gRPC reports most transport failures as
// Unavailable, and a node that forwards a query relays them, so only the text tells them apart.
func cause(err error) string {
	text := status.Convert(err).Message()
	has := func(parts ...string) bool {
		return slices.ContainsFunc(parts, func(p string) bool { return strings.Contains(text, p) })
	}
	switch {
	case errors.Is(err, context.DeadlineExceeded), status.Code(err) == codes.DeadlineExceeded,
		has("deadline exceeded", "i/o timeout", "timed out", "keepalive ping failed"):
		return "timed out"
	case has("context canceled"):
		return "the query was cancelled"
	case has("looked like an HTTP/1.1 header"):
		return "the address serves HTTP, not gRPC"
	case has("connection is draining", "graceful_stop"):
		return "shutting down"
	case has("connection is closing", "transport is closing", "closed network connection",
		"reset by peer", "broken pipe", "EOF", "RST_STREAM"):
		return "connection lost"
	case has("connection error"): // gRPC nests its messages, and the innermost one has the cause
		text = strings.Trim(text[strings.LastIndex(text, ": ")+1:], `\" `)
	}
	return Escape(text)
}
