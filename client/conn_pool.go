package client

import (
	"errors"
	"fmt"
	"slices"
	"time"

	"google.golang.org/grpc"

	"github.com/flotilla-kv/flotilla/internal/refusal"
)

// The client's goroutines:
//
//   - A node in use: One writer, and one reader while its stream is open.
//   - A node with watches: Two more.
//   - Opening a stream: One per route being tried.
//   - A proxied stream: One that looks for a direct route.
//   - A range lookup (at most eight at a time): One, plus one per endpoint being queried.
//   - A session: One for keep-alives.
//
// A writer exits after a minute without a stream or a request, and a connection closes after 30
// minutes without a user. Of a node that has left the cluster, the client then keeps only its state
// in the core and its addresses, for at most 4,096 nodes. It still tries those addresses when its
// endpoints fail, which opens their connections again.

// connIdleTimeout is how long a connection stays in the pool without a user. gRPC closes an idle
// connection's socket after the same time, but keeps its goroutines.
const connIdleTimeout = 30 * time.Minute

// sharedConn is the connection that the calls and streams to one address share.
//
// If it turns out to lead to the wrong node, it is retired, so that the next use resolves the
// address again. It stays open for its current users: after a node was replaced at the same
// address, the connection is wrong for the old node, but carries the streams to the new one.
type sharedConn struct {
	*grpc.ClientConn
	addr string
	idle *time.Timer // fires connIdleTimeout after the last release

	// Guarded by directory.mu.
	users   int
	retired bool
}

// Close closes the connection, and stops its timer.
func (c *sharedConn) Close() error {
	c.idle.Stop()
	return c.ClientConn.Close()
}

// acquire returns the connection to an address, which the caller must release. gRPC connects when
// it is first used.
func (d *directory) acquire(addr string, opts []grpc.DialOption) (*sharedConn, error) {
	d.mu.Lock()
	defer d.mu.Unlock()
	for _, c := range d.mu.conns[addr] {
		if !c.retired {
			c.users++
			return c, nil
		}
	}
	if d.mu.closed {
		return nil, ErrClosed
	}
	conn, err := grpc.NewClient("passthrough:///"+addr, append(dialOptions(), opts...)...)
	if err != nil {
		return nil, fmt.Errorf("connect to %s: %w", addr, err)
	}
	c := &sharedConn{ClientConn: conn, addr: addr, users: 1}
	c.idle = time.AfterFunc(connIdleTimeout, func() { d.retireIfUnused(c) })
	d.mu.conns[addr] = append(d.mu.conns[addr], c)
	return c, nil
}

// release ends one use of a connection, whose result was err.
func (d *directory) release(c *sharedConn, err error) {
	d.mu.Lock()
	c.users--
	c.retired = c.retired || refusal.WrongNode(err) != ""
	i := slices.Index(d.mu.conns[c.addr], c)
	unused := c.retired && c.users == 0 && i >= 0
	if unused {
		d.mu.conns[c.addr] = slices.Delete(d.mu.conns[c.addr], i, i+1)
		if len(d.mu.conns[c.addr]) == 0 {
			delete(d.mu.conns, c.addr)
		}
	} else if i >= 0 {
		c.idle.Reset(connIdleTimeout)
	}
	d.mu.Unlock()
	if unused {
		_ = c.Close() // fails only if it is closed already
	}
}

// retireIfUnused closes a connection that has no user. Its address may have left the cluster.
func (d *directory) retireIfUnused(c *sharedConn) {
	d.mu.Lock()
	c.retired = c.retired || c.users == 0
	c.users++
	d.mu.Unlock()
	d.release(c, nil)
}

// drop closes the connections to an address; the next use creates a new one.
func (d *directory) drop(addr string) {
	d.mu.Lock()
	conns := d.mu.conns[addr]
	delete(d.mu.conns, addr)
	d.mu.Unlock()
	for _, c := range conns {
		_ = c.Close() // the error is irrelevant: the connection is already unresponsive
	}
}

func (d *directory) close() error {
	d.mu.Lock()
	d.mu.closed = true
	byAddr := d.mu.conns
	d.mu.conns = nil
	d.mu.Unlock()
	var errs []error
	for _, conns := range byAddr {
		for _, c := range conns {
			errs = append(errs, c.Close())
		}
	}
	return errors.Join(errs...)
}
