package client

import (
	"context"
	"strconv"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"

	"github.com/flotilla-kv/flotilla/internal/clienthook"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

//lint:allow init the hook keeps this entry point out of the public API
func init() {
	clienthook.ConnectionsOf = func(c any) clienthook.Connections {
		return connections{c.(*Client)}
	}
}

// connections implements clienthook.Connections.
type connections struct{ c *Client }

func (n connections) Addresses() []string { return n.c.directory.candidates() }

func (n connections) Learn(node uint64, address, clientAddress string) {
	n.c.directory.learn(&metapb.NodeDescriptor{
		NodeId: node, Address: address, ClientAddress: clientAddress,
	})
}

func (n connections) Call(
	ctx context.Context, addr string, f func(context.Context, grpc.ClientConnInterface) error,
) error {
	conn, err := n.c.directory.acquire(addr, n.c.options.dial)
	if err != nil {
		return err
	}
	if id := n.c.directory.clusterID(); id != 0 {
		ctx = metadata.AppendToOutgoingContext(ctx, clusterKey, strconv.FormatUint(id, 10))
	}
	err = f(ctx, conn)
	n.c.directory.release(conn, err)
	return err
}
