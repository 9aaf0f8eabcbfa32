package main

import (
	"bytes"
	"context"
	"io"
	"net"
	"net/netip"
	"sync"
	"time"
)

// distantConn delays everything that is written to it.
type distantConn struct {
	net.Conn
	delay   time.Duration
	writes  chan delayedWrite
	ctx     context.Context
	cancel  context.CancelFunc
	running sync.WaitGroup
}

type delayedWrite struct {
	data []byte
	due  time.Time
}

// maxDelayedWrites exceeds the writes of a round trip, so that the delay does not limit throughput.
const maxDelayedWrites = 1 << 14

func dialDistant(ctx context.Context, addr string) (net.Conn, error) {
	conn, err := new(net.Dialer).DialContext(ctx, "tcp", addr)
	if err != nil {
		return nil, err
	}
	return delayWrites(conn, spanRoundTrip), nil
}

func delayWrites(conn net.Conn, delay time.Duration) *distantConn {
	c := &distantConn{Conn: conn, delay: delay, writes: make(chan delayedWrite, maxDelayedWrites)}
	c.ctx, c.cancel = context.WithCancel(context.Background())
	c.running.Go(c.deliver)
	return c
}

func (c *distantConn) deliver() {
	for {
		select {
		case <-c.ctx.Done():
			return
		case w := <-c.writes:
			<-time.After(time.Until(w.due))
			if _, err := c.Conn.Write(w.data); err != nil {
				c.cancel()
			}
		}
	}
}

// Write implements net.Conn.
func (c *distantConn) Write(p []byte) (int, error) {
	select {
	case <-c.ctx.Done():
		return 0, net.ErrClosed
	case c.writes <- delayedWrite{append([]byte(nil), p...), time.Now().Add(c.delay)}:
		return len(p), nil
	}
}

// Close implements net.Conn.
func (c *distantConn) Close() error {
	c.cancel()
	defer c.running.Wait()
	return c.Conn.Close()
}

// separateNodes puts a round trip between the nodes of a store that has not been started. Each
// advertises a relay in this process to the others, and its own address to clients.
func (s *store) separateNodes(roundTrip time.Duration) {
	var running sync.WaitGroup
	s.b.Cleanup(running.Wait)
	relays := map[netip.AddrPort]*net.UDPConn{} // by the address of their node
	for i, address := range s.addPorts("--advertise") {
		n := s.Nodes[i]
		n.Flags = append(n.Flags, "--advertise-clients", n.Listen)
		ln, err := net.Listen("tcp", address)
		s.b.must(err)
		s.b.Cleanup(func() { _ = ln.Close() })
		udp, err := net.ListenUDP("udp", net.UDPAddrFromAddrPort(netip.MustParseAddrPort(address)))
		s.b.must(err)
		s.b.Cleanup(func() { _ = udp.Close() })
		relays[netip.MustParseAddrPort(n.Listen)] = udp
		running.Go(func() {
			for in, err := ln.Accept(); err == nil; in, err = ln.Accept() {
				running.Go(func() { relayStream(in, n.Listen, roundTrip/2) })
			}
		})
	}
	for node := range relays {
		running.Go(func() { relayDatagrams(relays, node, roundTrip/2) })
	}
}

// relayStream returns once either side has closed its connection.
func relayStream(in net.Conn, to string, delay time.Duration) {
	out, err := net.Dial("tcp", to)
	if err != nil {
		_ = in.Close()
		return
	}
	forward := func(from, to net.Conn) {
		delayed := delayWrites(to, delay)
		_, _ = io.Copy(delayed, from)
		_ = delayed.Close()
	}
	var back sync.WaitGroup
	back.Go(func() { forward(out, in) })
	forward(in, out)
	back.Wait()
}

// relayDatagrams sends each datagram for a node from its sender's relay, which then gets the reply.
func relayDatagrams(
	relays map[netip.AddrPort]*net.UDPConn, to netip.AddrPort, delay time.Duration,
) {
	for buffer := make([]byte, 64<<10); ; {
		size, sender, err := relays[to].ReadFromUDPAddrPort(buffer)
		if err != nil {
			return
		}
		if from, data := relays[sender], bytes.Clone(buffer[:size]); from != nil {
			time.AfterFunc(delay, func() { _, _ = from.WriteToUDPAddrPort(data, to) })
		}
	}
}
