package rpc

import (
	"context"
	"encoding/binary"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/flotilla-kv/flotilla/internal/ids"
)

// A node reports its store position (store.Position) to its peers, so that they can detect a disk
// rollback. The position is the payload of the keep-alives on inbound streams. It is sent every
// PositionInterval under load and once a second otherwise, and the receiver persists it within
// another PositionInterval. A rollback therefore goes undetected only if it loses at most the
// writes of the last two intervals, and the leader to which the node acknowledged those writes is
// also lost.

// PositionInterval is the minimum time between two position reports.
const PositionInterval = 25 * time.Millisecond

// Positions gives the transport access to store positions. Implementations must be safe for
// concurrent use.
type Positions interface {
	// Position returns the local store's durable position.
	Position() uint64
	// Await blocks until the position exceeds since, d elapses, or ctx ends.
	Await(ctx context.Context, since uint64, d time.Duration)
	// Heard records the position reported by an incarnation of a peer.
	Heard(peer ids.NodeID, incarnation ids.Incarnation, position uint64)
}

// reportPositions sends keep-alives with the store position until send fails.
func (t *Transport) reportPositions(ctx context.Context, send func(frame []byte) error) {
	p := t.cfg.Positions
	if p == nil {
		t.keepAlive(ctx, send)
		return
	}
	for reported := uint64(0); ctx.Err() == nil; {
		p.Await(ctx, reported, keepAliveInterval)
		reported = p.Position()
		buf := appendFields(beginFrame(nil, kindKeepAlive, t.cfg.Self), reported)
		if ctx.Err() != nil || send(endFrame(buf, t.cfg.Clock.Peek())) != nil {
			return
		}
		t.cfg.Pause(ctx, PositionInterval)
	}
}

// handlePosition records the position in a keep-alive, if it has one.
func (t *Transport) handlePosition(from ids.NodeID, incarnation ids.Incarnation, frame []byte) {
	env, err := openFrame(frame)
	if err != nil || t.cfg.Positions == nil || env.kind != kindKeepAlive || len(env.payload) < 8 {
		return
	}
	t.cfg.Positions.Heard(from, incarnation, binary.LittleEndian.Uint64(env.payload))
}

// rejection converts a handshake error into a gRPC status. DataLoss tells the peer that its disk
// was rolled back and that it must stop.
func rejection(err error) error {
	code := codes.FailedPrecondition
	if MustStop(err) {
		code = codes.DataLoss
	}
	return status.Error(code, err.Error())
}
