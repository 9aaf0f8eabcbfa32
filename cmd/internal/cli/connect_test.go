package cli

import (
	"context"
	"net"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/test/bufconn"

	"github.com/flotilla-kv/flotilla/internal/certs"
	"github.com/flotilla-kv/flotilla/internal/endpoints"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
)

type plaintextNode struct {
	adminpb.UnimplementedAdminServer
}

func (plaintextNode) Status(context.Context, *adminpb.StatusRequest) (*adminpb.StatusReply, error) {
	return &adminpb.StatusReply{ClusterId: 1, AnsweredBy: 1}, nil
}

// mismatchedTarget returns a certificate, and the address of a node without TLS. The App reaches
// it in memory, so that a fake clock can run the timeout, and a slow handshake cannot miss it.
func mismatchedTarget(t *testing.T) (*App, endpoints.Target) {
	ca, err := certs.CreateCA(t.TempDir(), certs.CADays)
	if err != nil {
		t.Fatal(err)
	}
	dir := t.TempDir()
	listener := bufconn.Listen(1 << 16)
	if err := ca.IssueClient(dir, "ann", 1); err != nil {
		t.Fatal(err)
	}
	server := grpc.NewServer()
	adminpb.RegisterAdminServer(server, plaintextNode{})
	go func() { _ = server.Serve(listener) }()
	t.Cleanup(server.Stop)
	dial := func(ctx context.Context, _ string) (net.Conn, error) {
		return listener.DialContext(ctx)
	}
	a := &App{Timeout: 3 * time.Second, timeoutSet: true, Dial: dial}
	return a, endpoints.Target{Endpoints: []string{"127.0.0.1:1"}, Certs: dir}
}

func TestAGuessedCertificateIsDroppedForANodeWithoutTLS(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		a, target := mismatchedTarget(t)
		target.Borrowed = true
		c, err := a.open(t.Context(), target)
		if err != nil {
			t.Fatal(err)
		}
		_ = c.Close()
	})
}

func TestAChosenCertificateIsNotDropped(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		a, target := mismatchedTarget(t)
		_, err := a.open(t.Context(), target)
		if err == nil || !strings.Contains(err.Error(), "omit --certs") ||
			strings.Contains(err.Error(), "start the nodes") {
			t.Errorf("got %v, want only the advice to omit --certs", err)
		}
	})
}

func TestTheAdviceDoesNotDependOnWordsInTheAddress(t *testing.T) {
	t.Parallel()
	a := &App{Timeout: time.Millisecond, timeoutSet: true}
	_, err := a.open(t.Context(), endpoints.Target{Endpoints: []string{"127.0.0.1:certificate"}})
	if err == nil || !strings.Contains(err.Error(), "start the nodes") {
		t.Errorf("got %v, want the advice to start the nodes", err)
	}
}
