package demo

import (
	"context"
	"errors"
	"fmt"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/protobuf/proto"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/ops"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/framecodec"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// The Lab has a connection of its own to each node, like a serial console. It shows what an
// unplugged node believes, and carries requests that no client library would keep sending there.

const (
	// labAgent is the name under which the nodes list the Lab among their clients.
	labAgent = "demo-lab"

	maxReconnectDelay = 100 * time.Millisecond
)

func dial(address, agent string) (*grpc.ClientConn, error) {
	return grpc.NewClient("passthrough:///"+address,
		grpc.WithTransportCredentials(insecure.NewCredentials()), grpc.WithNoProxy(),
		grpc.WithUserAgent(agent),
		grpc.WithConnectParams(grpc.ConnectParams{
			Backoff: backoff.Config{
				BaseDelay: startPoll, Multiplier: 1.2, MaxDelay: maxReconnectDelay,
			},
			MinConnectTimeout: connectTimeout,
		}))
}

// Replica is what one node reports about its replica of the Lab's range.
type Replica struct {
	Range     ids.RangeID `json:"range"`
	Role      string      `json:"role"`   // leader, follower, "no leader known" or halted
	Leader    ids.NodeID  `json:"leader"` // in this node's opinion; 0 if it knows none
	Term      uint64      `json:"term"`
	Commit    uint64      `json:"commit"`
	LastIndex uint64      `json:"last_index"`
	voter     bool
}

const roleLeader = "leader"

// describe returns a node's own view of the Lab's range.
func (c *cluster) describe(ctx context.Context, id ids.NodeID) (Replica, error) {
	p, state := c.process(id)
	if state != stateRunning {
		return Replica{}, errNodeDown
	}
	reply, err := adminpb.NewAdminClient(p.conn).ShowRange(ctx, &adminpb.ShowRangeRequest{
		Key: kv.UserKey(nil, []byte(storyKey)), LocalOnly: true,
	})
	if err != nil {
		return Replica{}, err
	}
	if len(reply.GetReplicas()) == 0 {
		return Replica{}, fmt.Errorf("%v has no replica", id)
	}
	r := reply.GetReplicas()[0]
	return Replica{
		Range: ids.RangeID(reply.GetRange().GetDescriptor_().GetRangeId()), Role: r.GetRaftState(),
		Leader: ids.NodeID(ops.LeaderOf(reply.GetRange())), Term: r.GetTerm(),
		Commit: r.GetCommit(), LastIndex: r.GetLastIndex(), voter: r.GetRole() == "voter",
	}, nil
}

// send sends one request to one node over the client protocol, and returns that node's response. It
// neither retries nor follows a redirect.
func (c *cluster) send(ctx context.Context, id ids.NodeID, r kv.Request) (*kv.Response, error) {
	p, state := c.process(id)
	if isDown(state) {
		return nil, errNodeDown
	}
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	stream, err := p.conn.NewStream(ctx,
		&grpc.StreamDesc{ServerStreams: true, ClientStreams: true}, "/flotilla.KV/Stream",
		grpc.ForceCodecV2(framecodec.Codec{}))
	if err != nil {
		return nil, err
	}
	hello, err := proto.Marshal(&metapb.Hello{
		ProtocolMin: 1, ProtocolMax: 1, ClusterId: c.id, ToNodeId: uint64(id),
	})
	if err != nil {
		return nil, err
	}
	r.ID, r.Key = 1, kv.UserKey(nil, r.Key)
	for _, f := range []kv.Frame{
		{Kind: kv.FrameHello, Hello: hello}, {Kind: kv.FrameRequests, Requests: []kv.Request{r}},
	} {
		_ = stream.SendMsg(&framecodec.Raw{Data: f.AppendTo(nil)}) // RecvMsg returns the cause
	}
	for {
		var raw framecodec.Raw
		var f kv.Frame
		if err := stream.RecvMsg(&raw); err != nil {
			return nil, err
		}
		if err := kv.DecodeFrame(raw.Data, &f); err != nil {
			return nil, err
		}
		if len(f.Responses) > 0 {
			return &f.Responses[0], nil
		}
	}
}

// get reads a key at one node. It returns nil for a missing key.
func (c *cluster) get(ctx context.Context, id ids.NodeID, key []byte) ([]byte, error) {
	r, err := c.send(ctx, id, kv.Request{Verb: kv.VerbGet, Key: key})
	switch {
	case err != nil:
		return nil, err
	case r.Code == kv.CodeNotFound:
		return nil, nil
	case r.Code != kv.CodeOK:
		return nil, errors.New(r.Code.String())
	}
	return r.Value, nil
}
