package certs

import (
	"io"
	"net"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/emptypb"

	"github.com/flotilla-kv/flotilla/internal/refusal"
)

// This also checks that gRPC still passes the status of a connection's error on to the calls.
func TestCallsFailWithTheReasonOfTheHandshake(t *testing.T) {
	t.Parallel()
	a, other := newCA(t), newCA(t)
	good, ann, stranger := node(t, a, "127.0.0.1"), user(t, a, "ann"), user(t, other, "bob")
	stranger.now.roots = ann.now.roots
	as := func(i *Identity) func(net.Conn) {
		return func(conn net.Conn) { _, _, _ = i.Credentials(false, nil).ServerHandshake(conn) }
	}
	answer := func(text string) func(net.Conn) {
		return func(conn net.Conn) {
			_, _ = io.WriteString(conn, text)
			_ = conn.(*net.TCPConn).CloseWrite()
		}
	}
	with := func(i *Identity) *Credentials { return i.Credentials(false, nil) }
	for name, c := range map[string]struct {
		client *Credentials
		serve  func(net.Conn)
		want   refusal.Reason
	}{
		"closed":         {with(ann), answer(""), refusal.Closed},
		"plaintext":      {with(ann), answer("HTTP/1.1 400 Bad Request\r\n"), refusal.NoTLS},
		"node's CA":      {with(ann), as(node(t, other, "127.0.0.1")), refusal.OtherCA},
		"client's CA":    {with(stranger), as(good), refusal.OtherCA},
		"token":          {(&Token{}).Credentials(), as(good), refusal.UnknownToken},
		"other host":     {with(ann), as(node(t, a, "db1")), refusal.BadCertificate},
		"node expired":   {with(ann), as(node(t, a.at(-20), "127.0.0.1")), refusal.BadCertificate},
		"client expired": {with(user(t, a.at(-20), "bob")), as(good), refusal.BadCertificate},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			conn, err := grpc.NewClient("passthrough:///"+listen(t, c.serve),
				grpc.WithTransportCredentials(c.client), grpc.WithNoProxy())
			check(t, err)
			defer conn.Close()
			err = conn.Invoke(t.Context(), "/Test/Call", &emptypb.Empty{}, &emptypb.Empty{})
			if got := refusal.Of(err); got != c.want || status.Code(err) != codes.Unavailable {
				t.Errorf("%v has the reason %q, want Unavailable with %q", err, got, c.want)
			}
		})
	}
}

// listen returns the address of a server that leaves it to the client to close each connection.
func listen(t *testing.T, serve func(net.Conn)) string {
	ln, err := net.Listen("tcp", "127.0.0.1:0")
	check(t, err)
	t.Cleanup(func() { _ = ln.Close() })
	go func() {
		for {
			conn, err := ln.Accept()
			if err != nil {
				return
			}
			serve(conn)
			_ = conn.SetDeadline(time.Time{})
			_, _ = io.Copy(io.Discard, conn)
			_ = conn.Close()
		}
	}()
	return ln.Addr().String()
}
