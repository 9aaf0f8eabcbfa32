package rpc

import (
	"context"
	"errors"
	"fmt"
	"io"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/framecodec"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// snapshotStatus is the first byte of a kindStatus frame.
type snapshotStatus byte

const (
	statusAdmitted  snapshotStatus = 1 // the sender may start sending chunks
	statusInstalled snapshotStatus = 2 // the receiver has installed the snapshot
	statusRefused   snapshotStatus = 3 // followed by the reason for the refusal
)

// source yields a snapshot's chunks; see *store.OutgoingSnapshot.
type source interface {
	Next() ([]byte, error)
	Close()
}

// outgoing is a snapshot to be sent.
type outgoing struct {
	to     ids.NodeID
	header *metapb.SnapshotHeader
	source source
	done   func(error)
}

// finish closes the snapshot and reports the result. It must be called once.
func (o *outgoing) finish(err error) {
	o.source.Close()
	o.done(err)
}

// sendSnapshots sends queued snapshots one at a time. Run starts SnapshotSlots of these loops.
func (t *Transport) sendSnapshots(ctx context.Context) {
	conns := snapshotConns{}
	defer conns.closeAll()
	for {
		o := t.nextSnapshot()
		if o == nil {
			if !t.awaitSnapshot(ctx, conns) {
				return
			}
			continue
		}
		err := t.sendSnapshot(ctx, conns, o)
		if err == nil {
			t.metrics.snapshotsSent.Add(1)
		} else {
			conns.closeAll() // one may be broken, or wait to reconnect
		}
		o.finish(err)
	}
}

// A sender keeps its connections for the next snapshot. On a long link, the handshakes take as long
// as a small snapshot itself.
const (
	maxSnapshotConns = 8
	snapshotConnIdle = 5 * time.Second
)

// snapshotConns holds one sender's connections by address.
type snapshotConns map[string]*grpc.ClientConn

func (c snapshotConns) get(t *Transport, addr string) (*grpc.ClientConn, error) {
	if conn := c[addr]; conn != nil {
		return conn, nil
	}
	if len(c) >= maxSnapshotConns {
		c.closeAll()
	}
	conn, err := t.dialPeer(addr)
	if err == nil {
		c[addr] = conn
	}
	return conn, err
}

func (c snapshotConns) closeAll() {
	for _, conn := range c { // order does not matter
		conn.Close()
	}
	clear(c)
}

// awaitSnapshot returns true when a snapshot may be queued, and false when ctx ends.
func (t *Transport) awaitSnapshot(ctx context.Context, conns snapshotConns) bool {
	var idle <-chan time.Time
	if len(conns) > 0 {
		idle = time.After(snapshotConnIdle) //lint:allow clock closes real connections
	}
	select {
	case <-ctx.Done():
		return false
	case <-idle:
		conns.closeAll()
	case <-t.snapshotWake:
	}
	return true
}

func (t *Transport) nextSnapshot() *outgoing {
	t.mu.Lock()
	defer t.mu.Unlock()
	if len(t.snapshots) == 0 {
		return nil
	}
	o := t.snapshots[0]
	t.snapshots = t.snapshots[1:]
	if len(t.snapshots) > 0 {
		t.snapshotWake.Give() // wake another sender
	}
	return o
}

func (t *Transport) sendSnapshot(ctx context.Context, conns snapshotConns, o *outgoing) error {
	fail := func(err error) error {
		return fmt.Errorf("send snapshot of r%d to %v: %w", o.header.GetRangeId(), o.to, err)
	}
	addr, ok := t.cfg.Resolve(o.to)
	if !ok {
		return fail(ErrUnknownNode)
	}
	conn, err := conns.get(t, addr)
	if err != nil {
		return fail(err)
	}
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	l := t.link(cancel)
	defer t.unlink(l)
	s, err := t.open(ctx, conn, o.to, snapshotStream(), snapshotMethod)
	if err != nil {
		return fail(err)
	}
	// Keep-alives from the receiver reset the watchdog; statuses arrive on this channel.
	statuses := make(chan error)
	var wg sync.WaitGroup
	defer wg.Wait()
	defer cancel()
	wg.Go(func() { t.receiveStatuses(ctx, s, l, statuses, cancel) })
	next := func() error {
		select {
		case err := <-statuses:
			return err
		case <-ctx.Done():
			return ctx.Err()
		}
	}
	if err := t.sendHeader(s, o.header); err != nil {
		return fail(err)
	}
	if err := next(); err != nil {
		return fail(err)
	}
	if err := t.sendChunks(ctx, s, o.source); err != nil {
		// If the receiver rejected the snapshot mid-stream, the send fails with EOF. Include the
		// receiver's reason, which is more useful.
		select {
		case peerErr := <-statuses:
			err = errors.Join(peerErr, err)
		default:
		}
		return fail(err)
	}
	if err := next(); err != nil {
		return fail(err)
	}
	return nil
}

// receiveStatuses forwards the receiver's statuses until the stream ends. The first nil means that
// the snapshot was admitted, and the second that it was installed.
func (t *Transport) receiveStatuses(
	ctx context.Context, s grpc.ClientStream, l *link, statuses chan<- error, cancel func(),
) {
	defer cancel()
	for {
		env, err := t.receive(s)
		if err == nil {
			l.markAlive()
			if env.kind == kindKeepAlive {
				continue
			}
			err = readStatus(env)
		}
		select {
		case statuses <- err:
		case <-ctx.Done():
			return
		}
		if err != nil {
			return
		}
	}
}

func readStatus(env envelope) error {
	if env.kind != kindStatus || len(env.payload) == 0 {
		return fmt.Errorf("%w: got kind %d, want a snapshot status", errCorrupt, env.kind)
	}
	switch snapshotStatus(env.payload[0]) {
	case statusAdmitted, statusInstalled:
		return nil
	case statusRefused:
		return fmt.Errorf("%w: %s", ErrSnapshotRefused, env.payload[1:])
	}
	return fmt.Errorf("%w: unknown snapshot status %d", errCorrupt, env.payload[0])
}

func (t *Transport) sendHeader(s grpc.ClientStream, h *metapb.SnapshotHeader) error {
	h = proto.CloneOf(h)
	h.FromNode = uint64(t.cfg.Self)
	h.Stamp = uint64(t.cfg.Clock.Peek())
	frame, err := t.protoFrame(kindHeader, h)
	if err != nil {
		return err
	}
	return s.SendMsg(&framecodec.Raw{Data: frame})
}

func (t *Transport) sendChunks(ctx context.Context, s grpc.ClientStream, src source) error {
	for {
		chunk, err := src.Next()
		if errors.Is(err, io.EOF) {
			break
		}
		if err != nil {
			return fmt.Errorf("read snapshot: %w", err)
		}
		if err := t.cfg.Throttle(ctx, len(chunk)); err != nil {
			return err
		}
		pool := framecodec.Buffers()
		buf := (*pool.Get(headerBytes + len(chunk) + checksumBytes))[:0]
		buf = endFrame(append(beginFrame(buf, kindChunk, t.cfg.Self), chunk...), t.cfg.Clock.Peek())
		if err := s.SendMsg(&framecodec.Raw{Data: buf, Pool: pool}); err != nil {
			return err
		}
		t.metrics.snapshotBytesOut.Add(uint64(len(chunk)))
	}
	end := endFrame(beginFrame(nil, kindEnd, t.cfg.Self), t.cfg.Clock.Peek())
	return s.SendMsg(&framecodec.Raw{Data: end})
}

// serveSnapshot receives one snapshot.
func (t *Transport) serveSnapshot(s grpc.ServerStream) error {
	from, _, err := t.accept(s)
	if err != nil {
		return err
	}
	h := &metapb.SnapshotHeader{}
	if err := t.receiveProto(s, kindHeader, h); err != nil {
		return status.Error(codes.InvalidArgument, err.Error())
	}
	ctx, cancel := context.WithCancel(s.Context())
	var (
		wg sync.WaitGroup
		mu sync.Mutex // SendMsg is not safe for concurrent use
	)
	defer wg.Wait()
	defer cancel()
	send := func(frame []byte) error {
		mu.Lock()
		defer mu.Unlock()
		return s.SendMsg(&framecodec.Raw{Data: frame})
	}
	wg.Go(func() { t.keepAlive(ctx, send) })
	reply := func(v snapshotStatus, reason string) error {
		buf := append(beginFrame(nil, kindStatus, t.cfg.Self), byte(v))
		return send(endFrame(append(buf, reason...), t.cfg.Clock.Peek()))
	}
	if h.GetFromNode() != uint64(from) {
		return status.Errorf(codes.InvalidArgument, "received a snapshot from n%d on the stream from %v",
			h.GetFromNode(), from)
	}
	if err := t.receiveSnapshot(ctx, s, h, reply); err != nil {
		t.cfg.Logger.Info("snapshot refused", "range", h.GetRangeId(), "node", from, "error", err)
		return reply(statusRefused, err.Error())
	}
	t.metrics.snapshotsReceived.Add(1)
	return reply(statusInstalled, "")
}

// receiveSnapshot admits, receives and delivers a snapshot. After admission, every path calls
// exactly one of Deliver and Abandon.
func (t *Transport) receiveSnapshot(
	ctx context.Context, s grpc.ServerStream, h *metapb.SnapshotHeader,
	reply func(snapshotStatus, string) error,
) error {
	// The sender receives keep-alives meanwhile, so one of any release waits.
	if err := t.slots.Acquire(ctx, 1); err != nil {
		return err
	}
	in, admission, err := t.cfg.Admit(h)
	if err != nil {
		t.slots.Release(1)
		return err
	}
	if err := t.receiveChunks(s, in, reply); err != nil {
		admission.Abandon()
		t.slots.Release(1)
		return err
	}
	outcome := make(chan error, oneResult)
	admission.Deliver(func(err error) {
		t.slots.Release(1)
		outcome <- err
	})
	select {
	case err := <-outcome:
		return err
	case <-ctx.Done():
		return ctx.Err() // delivery continues; the sender learns the result through Raft
	}
}

// Admission is a node's reservation for an incoming snapshot, such as a *ranges.Admission. The
// transport calls exactly one of its methods.
type Admission interface {
	// Deliver installs the fully received snapshot, and calls done with the result.
	Deliver(done func(error))
	// Abandon releases the reservation.
	Abandon()
}

// SnapshotSink receives the chunks of an admitted snapshot, such as a *store.IncomingSnapshot.
type SnapshotSink interface {
	Add(chunk []byte) error // must copy what it keeps
	Finish() error
}

// reusingStream receives each frame into the memory of the previous one.
type reusingStream struct {
	rawStream
	last []byte
}

func (s *reusingStream) RecvMsg(m any) error {
	frame := m.(*framecodec.Raw)
	frame.Data, frame.Again = s.last, true
	err := s.rawStream.RecvMsg(frame)
	s.last = frame.Data
	return err
}

func (t *Transport) receiveChunks(
	s grpc.ServerStream, in SnapshotSink, reply func(snapshotStatus, string) error,
) error {
	if err := reply(statusAdmitted, ""); err != nil {
		return err
	}
	for frames := (&reusingStream{rawStream: s}); ; {
		env, err := t.receive(frames)
		if err != nil {
			return err
		}
		switch env.kind {
		case kindChunk:
			if err := t.cfg.Throttle(s.Context(), len(env.payload)); err != nil {
				return err
			}
			if err := in.Add(env.payload); err != nil {
				return err
			}
		case kindEnd:
			return in.Finish()
		default:
			return fmt.Errorf("%w: unexpected kind %d in a snapshot", errCorrupt, env.kind)
		}
	}
}
