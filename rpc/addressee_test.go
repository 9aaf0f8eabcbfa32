package rpc

import (
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/connectivity"

	"github.com/flotilla-kv/flotilla/test/wait"
)

// Like a node of release 0.3.0, a test node does not check the addressee of a call.
func TestARaftStreamClosesControlConnectionsToOtherAddresses(t *testing.T) {
	t.Parallel()
	book := newBook()
	n1, n2, n3 := startNode(t, book, 1, nil), startNode(t, book, 2, nil), startNode(t, book, 3, nil)
	book.set(2, n3.addr)
	c, err := n1.tr.Conn(2)
	if err != nil {
		t.Fatal(err)
	}
	conn := c.(*grpc.ClientConn)
	conn.Connect()
	wait.For(t, "a connection to the wrong node", func() bool { return conn.GetState() == connectivity.Ready })
	book.set(2, n2.addr)
	n1.tr.peer(2)
	wait.For(t, "it to be closed", func() bool { return conn.GetState() == connectivity.Shutdown })
}
