// Package netdial opens TCP connections to nodes, so that slow DNS does not look like a dead node.
//
// A connection attempt has a second or two, because a dead node must be noticed quickly. A lookup
// takes 5 s if the first name server is down, so one that ended with its attempt would never
// succeed. Here a lookup continues in the background, and a later attempt uses its answer.
//
// Every attempt resolves its name again, and uses the previous answer only if the name servers are
// slow or failing. Like any answer, that one may be outdated, so callers must check which node they
// have reached.
package netdial

import (
	"cmp"
	"context"
	"net"
	"net/netip"
	"sync"
	"time"
)

// nextAddressAfter is how long one of a name's addresses may take before the next is tried as well.
const nextAddressAfter = 250 * time.Millisecond

//lint:allow package-var like the system's resolver, it serves all connections of a process
var system = resolver{query: func(ctx context.Context, host string) ([]netip.Addr, error) {
	return net.DefaultResolver.LookupNetIP(ctx, "ip", host)
}}

// Lookup returns at least one address of a host, or an error. The caller must not modify them.
func Lookup(ctx context.Context, host string) ([]netip.Addr, error) {
	return system.resolve(ctx, host)
}

// Slow reports whether the name in host:port takes so long to resolve that an attempt to connect
// may have failed for that reason.
func Slow(addr string) bool {
	host, _, _ := net.SplitHostPort(addr)
	return system.slow(host)
}

// Prefetch starts to resolve the name in each host:port. It returns when one of them has an
// address, when all lookups have failed, or when ctx ends.
func Prefetch(ctx context.Context, addrs []string) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	var wg sync.WaitGroup
	for _, addr := range addrs {
		wg.Go(func() {
			host, _, _ := net.SplitHostPort(addr)
			if _, err := Lookup(ctx, host); err == nil {
				cancel()
			}
		})
	}
	wg.Wait()
}

// Dial connects to host:port. It has the signature of a gRPC dialer.
func Dial(ctx context.Context, addr string) (net.Conn, error) {
	host, port, err := net.SplitHostPort(addr)
	if err != nil || host == "" {
		return dialTCP(ctx, addr)
	}
	ips, err := Lookup(ctx, host)
	if err != nil {
		return nil, &net.OpError{Op: "dial", Net: "tcp", Err: err}
	}
	return dialAny(ctx, ips, func(ctx context.Context, ip netip.Addr) (net.Conn, error) {
		return dialTCP(ctx, net.JoinHostPort(ip.Unmap().String(), port))
	})
}

// dialTCP uses the operating system's keep-alive intervals, as gRPC's own dialer does.
func dialTCP(ctx context.Context, addr string) (net.Conn, error) {
	keepAlive := net.KeepAliveConfig{Enable: true, Idle: -1, Interval: -1, Count: -1}
	return (&net.Dialer{KeepAliveConfig: keepAlive}).DialContext(ctx, "tcp", addr)
}

// dialAny tries addresses in order, starting the next when one fails or is slow. It returns the
// first connection, or the error of the first address.
func dialAny(
	ctx context.Context, ips []netip.Addr, dial func(context.Context, netip.Addr) (net.Conn, error),
) (winner net.Conn, err error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	conns, errs := make([]net.Conn, len(ips)), make([]error, len(ips))
	var wg sync.WaitGroup
	for i, ip := range ips {
		ended := make(chan struct{})
		wg.Go(func() {
			defer close(ended)
			if conns[i], errs[i] = dial(ctx, ip); errs[i] == nil {
				cancel()
			}
		})
		select {
		case <-ended:
		case <-time.After(nextAddressAfter):
		}
		if ctx.Err() != nil {
			break
		}
	}
	wg.Wait()
	for _, conn := range conns {
		if winner = cmp.Or(winner, conn); conn != nil && conn != winner {
			_ = conn.Close() // nothing was sent on it
		}
	}
	if winner == nil {
		return nil, errs[0]
	}
	return winner, nil
}
