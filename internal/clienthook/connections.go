package clienthook

import (
	"context"
	"time"

	"google.golang.org/grpc"
)

// ConnectionsOf returns the connections of a *client.Client.
//
//lint:allow package-var set once, when package client is initialized
var ConnectionsOf func(client any) Connections

// Connections makes unary calls to chosen addresses, with a client's credentials.
type Connections interface {
	// Addresses returns the endpoints and the known nodes' addresses, most promising first.
	Addresses() []string
	// Learn adds a node to those that the client tries when its endpoints fail.
	//
	//lint:allow bare-id this package may not import ids
	Learn(node uint64, address, clientAddress string)
	// RoundTrip estimates the round trip of a call that one node forwards to another.
	RoundTrip() time.Duration
	// Call calls f with the connection to an address. With the context that f is given, a node of
	// another cluster refuses all calls.
	Call(
		ctx context.Context, addr string, f func(context.Context, grpc.ClientConnInterface) error,
	) error
}
