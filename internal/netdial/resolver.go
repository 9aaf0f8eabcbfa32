package netdial

import (
	"context"
	"errors"
	"net"
	"net/netip"
	"sync"
	"time"
)

const (
	// lookupTimeout allows for a silent name server, which costs 5 s for each search domain.
	lookupTimeout = time.Minute
	// staleAfter is how long a lookup may take before callers use the previous answer.
	staleAfter = 100 * time.Millisecond
	// slowAfter is the duration from which a lookup may have made a connection attempt fail.
	slowAfter = 500 * time.Millisecond
	// maxHosts limits the names that are remembered. At the limit, all are forgotten.
	maxHosts = 8192
)

// resolver runs one lookup per name at a time, and remembers the latest answers.
type resolver struct {
	query func(ctx context.Context, host string) ([]netip.Addr, error)

	mu     sync.Mutex
	latest map[string]*lookup
}

// lookup is one query for a name. Its results are guarded by resolver.mu.
type lookup struct {
	began time.Time
	done  chan struct{}

	running bool
	// While the lookup is running, these are the results of the previous one.
	addrs []netip.Addr
	err   error
	slow  bool
}

// resolve returns at least one address of a host, or an error.
func (r *resolver) resolve(ctx context.Context, host string) ([]netip.Addr, error) {
	if addr, err := netip.ParseAddr(host); err == nil {
		return []netip.Addr{addr}, nil
	}
	l, known := r.start(host)
	var stale <-chan time.Time
	if known {
		stale = time.After(staleAfter - time.Since(l.began))
	}
	select {
	case <-l.done:
	case <-stale:
	case <-ctx.Done():
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	switch {
	case len(l.addrs) > 0:
		return l.addrs, nil
	case l.err != nil:
		return nil, l.err
	}
	return nil, &net.DNSError{Name: host, Err: "no name server has answered yet", IsTimeout: true}
}

// start returns the running lookup of a name, or a new one, and whether it has an earlier answer.
func (r *resolver) start(host string) (l *lookup, known bool) {
	r.mu.Lock()
	defer r.mu.Unlock()
	last := r.latest[host]
	if last != nil && last.running {
		return last, len(last.addrs) > 0
	}
	l = &lookup{began: time.Now(), done: make(chan struct{}), running: true}
	if last != nil {
		l.addrs, l.err, l.slow = last.addrs, last.err, last.slow
	} else if r.latest == nil || len(r.latest) >= maxHosts {
		r.latest = map[string]*lookup{}
	}
	r.latest[host] = l
	//lint:allow bare-go a lookup must outlive its caller, and ends within lookupTimeout
	go r.run(host, l)
	return l, len(l.addrs) > 0
}

func (r *resolver) run(host string, l *lookup) {
	ctx, cancel := context.WithTimeout(context.Background(), lookupTimeout)
	defer cancel()
	addrs, err := r.query(ctx, host)
	r.mu.Lock()
	defer r.mu.Unlock()
	// A name server's failure says nothing about the name, so the previous answer stays.
	if failure, ok := errors.AsType[*net.DNSError](err); err == nil || ok && failure.IsNotFound {
		l.addrs = addrs
	}
	l.running, l.err, l.slow = false, err, time.Since(l.began) >= slowAfter
	close(l.done)
}

// slow reports whether the running or the last completed lookup of a name is slow.
func (r *resolver) slow(host string) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	l := r.latest[host]
	return l != nil && (l.slow || l.running && time.Since(l.began) >= slowAfter)
}
