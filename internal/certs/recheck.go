package certs

import (
	"crypto/tls"
	"crypto/x509"
	"errors"
	"maps"
	"net"
	"slices"
	"sync"
	"time"
)

// TLS verifies a peer only once, but connections can last for months. An identity therefore tracks
// the connections whose peers presented a certificate, and closes those that it would no longer
// accept: the CA was removed from ca.crt, the key was revoked, a node's name was removed from
// nodes.txt, or a user's certificate has expired.
//
// Connections to nodes are not closed on expiry alone. The node needs them to transfer its
// leaderships and to report the problem. Also, a cluster's certificates tend to expire on the same
// day, and closing those connections would make the whole cluster unavailable to clients that are
// still connected.

// errRoleChanged closes a connection whose peer has become a node, or has stopped being one.
var errRoleChanged = errors.New("the certificate's name was added to " + nodesFile + " or removed from it")

// maxNodeCerts limits the number of node certificates that an identity remembers.
const maxNodeCerts = 4096

// connections tracks the open connections of an identity.
type connections struct {
	checking sync.Mutex // held by Recheck

	mu    sync.Mutex
	peers map[*trackedConn]*peerCert
	// nodes holds the certificates of all nodes that have ever connected, keyed by their DER
	// encoding. Such a node may still hold this process's secrets (see Hooks.NodeDistrusted).
	nodes map[string]*peerCert
	timer *time.Timer // nil if no Recheck is scheduled
	hooks Hooks
}

// peerCert is the result of verifying a peer. Only Recheck modifies it.
type peerCert struct {
	chain []*x509.Certificate
	usage x509.ExtKeyUsage
	node  bool
	trust uint64    // the state.trust that it was verified against
	until time.Time // when its chain expires

	since time.Time         // of the handshake
	own   *x509.Certificate // what this side presented
}

func (p *peerCert) name() string { return nameOf(p.chain[0]) }

// Hooks are callbacks that Recheck invokes. Any of them may be nil.
type Hooks struct {
	// Closed is called once for each Recheck that closes connections, with their count and one
	// peer's name and error.
	Closed func(count int, name string, why error)
	// NodeDistrusted is called when a previously connected node is no longer trusted, after its
	// connections have been closed. The callback should rotate the secrets that the process has
	// shared with nodes. Recheck then closes the connections to all other nodes, so that they
	// reconnect and receive the new secrets.
	NodeDistrusted func()
}

// SetHooks replaces the hooks.
func (i *Identity) SetHooks(h Hooks) {
	i.open.mu.Lock()
	defer i.open.mu.Unlock()
	i.open.hooks = h
}

// trackedConn wraps the connection underlying a tls.Conn, so that Recheck can close it.
type trackedConn struct {
	net.Conn

	mu     sync.Mutex
	in     *connections // nil until the connection is tracked
	closed bool
}

// Close closes the connection and stops tracking it.
func (c *trackedConn) Close() error {
	c.forget()
	return c.Conn.Close()
}

func (c *trackedConn) forget() {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.closed = true; c.in != nil {
		c.in.mu.Lock()
		defer c.in.mu.Unlock()
		delete(c.in.peers, c)
	}
}

// Accept is like tls.Server, for a config from Identity.Server or Identity.Callers. The identity
// closes the connection when it no longer trusts the client's certificate.
func Accept(conn net.Conn, config *tls.Config) *tls.Conn {
	return tls.Server(&trackedConn{Conn: conn}, config)
}

// Listen is like tls.NewListener, but wraps each connection with Accept.
func Listen(ln net.Listener, config *tls.Config) net.Listener { return listener{ln, config} }

type listener struct {
	net.Listener
	config *tls.Config
}

// Accept implements net.Listener.
func (l listener) Accept() (net.Conn, error) {
	conn, err := l.Listener.Accept()
	if err != nil {
		return nil, err
	}
	return Accept(conn, l.config), nil
}

// admit completes the verification of a peer against s, and tracks its connection. If the files
// changed during the handshake, the next Recheck notices that s is out of date.
func (i *Identity) admit(
	s *state, conn net.Conn, c tls.ConnectionState, usage x509.ExtKeyUsage,
) error {
	if len(c.PeerCertificates) == 0 {
		return nil // a client without a certificate: its token is checked with every call
	}
	chains, err := s.revoked.filter(c.VerifiedChains)
	if len(c.VerifiedChains) == 0 { // see External.ClientCertAuth
		chains, err = s.verify(c.PeerCertificates, usage, time.Now())
	}
	tracked, ok := conn.(*trackedConn)
	if err != nil || !ok {
		return err
	}
	p := peerCert{
		chain: c.PeerCertificates, usage: usage, node: s.isNode(c.VerifiedChains), trust: s.trust,
		until: firstToExpire(chains).NotAfter, since: time.Now(), own: s.pair.Leaf,
	}
	tracked.mu.Lock()
	defer tracked.mu.Unlock()
	if tracked.closed {
		return net.ErrClosed
	}
	o := &i.open
	tracked.in = o
	o.mu.Lock()
	defer o.mu.Unlock()
	if o.peers == nil {
		o.peers, o.nodes = make(map[*trackedConn]*peerCert), make(map[string]*peerCert)
	}
	o.peers[tracked] = &p
	if key := string(p.chain[0].Raw); i.serves && p.node && o.nodes[key] == nil {
		if len(o.nodes) >= maxNodeCerts {
			delete(o.nodes, oldest(o.nodes))
		}
		o.nodes[key] = &p
	}
	i.schedule()
	return nil
}

func oldest(nodes map[string]*peerCert) string {
	return slices.MinFunc(slices.Collect(maps.Keys(nodes)), func(a, b string) int {
		return byExpiry(nodes[a].chain[0], nodes[b].chain[0])
	})
}

// schedule arms the timer for the next Recheck. The timer runs only while there are connections, so
// an identity does not need a Close method. REQUIRES: i.open.mu is held.
func (i *Identity) schedule() {
	o := &i.open
	if o.timer != nil || len(o.peers) == 0 {
		return
	}
	o.timer = time.AfterFunc(reloadInterval, func() {
		i.Recheck(time.Now())
		o.mu.Lock()
		defer o.mu.Unlock()
		o.timer = nil
		i.schedule()
	})
}

// Recheck reloads the files if they changed, and closes connections to untrusted peers. It runs
// automatically while the identity has connections.
func (i *Identity) Recheck(now time.Time) {
	o := &i.open
	o.checking.Lock()
	defer o.checking.Unlock()
	i.mu.Lock()
	i.refresh()
	s := i.now
	i.mu.Unlock()
	o.mu.Lock()
	nodes, hooks := maps.Clone(o.nodes), o.hooks
	o.mu.Unlock()

	i.closeRenewed(s, now)
	var count int
	var name string
	var why error
	for conn, p := range o.matching(func(p *peerCert) bool { return p.due(s, now) }) {
		if err := p.recheck(s, now); err != nil {
			_ = conn.Close() // the peer learns the reason when it reconnects
			count, name, why = count+1, p.name(), err
		}
	}
	if count > 0 && hooks.Closed != nil {
		hooks.Closed(count, name, i.explainCaller(why))
	}
	distrusted := false
	for key, p := range nodes {
		if p.due(s, now) && p.recheck(s, now) != nil {
			distrusted = true
			o.mu.Lock()
			delete(o.nodes, key)
			o.mu.Unlock()
		}
	}
	if distrusted && hooks.NodeDistrusted != nil {
		hooks.NodeDistrusted()
		for conn := range o.matching(func(p *peerCert) bool { return p.node }) {
			_ = conn.Close()
		}
	}
}

func (o *connections) matching(match func(*peerCert) bool) map[*trackedConn]*peerCert {
	o.mu.Lock()
	defer o.mu.Unlock()
	found := make(map[*trackedConn]*peerCert)
	for conn, p := range o.peers {
		if match(p) {
			found[conn] = p
		}
	}
	return found
}

func (p *peerCert) due(s *state, now time.Time) bool {
	return p.trust != s.trust || now.After(p.until) && !p.node
}

func (p *peerCert) recheck(s *state, now time.Time) error {
	chains, err := s.verify(p.chain, p.usage, now)
	if err != nil && now.After(p.until) && p.node {
		// Ignore the expiry of a node's certificate: verify it as of the last moment it was valid.
		chains, err = s.verify(p.chain, p.usage, p.until)
	}
	if err == nil && s.isNode(chains) != p.node {
		return errRoleChanged
	}
	if err == nil {
		p.trust, p.until = s.trust, firstToExpire(chains).NotAfter
	}
	return err
}
