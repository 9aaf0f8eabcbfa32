package client

import (
	"context"
	"strconv"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

func (r internalClient) Addresses() []string { return r.c.directory.candidates() }

func (r internalClient) Learn(node ids.NodeID, address, clientAddress string) {
	r.c.directory.learn(&metapb.NodeDescriptor{
		NodeId: uint64(node), Address: address, ClientAddress: clientAddress,
	})
}

func (r internalClient) Call(
	ctx context.Context, addr string, f func(context.Context, grpc.ClientConnInterface) error,
) error {
	conn, err := r.c.directory.acquire(addr, r.c.options.dial)
	if err != nil {
		return err
	}
	if id := r.c.directory.clusterID(); id != 0 {
		ctx = metadata.AppendToOutgoingContext(ctx, clusterKey, strconv.FormatUint(id, 10))
	}
	err = f(ctx, conn)
	r.c.directory.release(conn, err)
	return err
}
