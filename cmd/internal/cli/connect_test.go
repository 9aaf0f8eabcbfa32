package cli

import (
	"context"
	"errors"
	"net"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"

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

// mismatchedTarget returns a certificate, and the address of a node without TLS.
func mismatchedTarget(t *testing.T) endpoints.Target {
	ca, err := certs.CreateCA(t.TempDir(), certs.CADays)
	if err != nil {
		t.Fatal(err)
	}
	dir := t.TempDir()
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err := errors.Join(err, ca.IssueClient(dir, "ann", 1)); err != nil {
		t.Fatal(err)
	}
	server := grpc.NewServer()
	adminpb.RegisterAdminServer(server, plaintextNode{})
	go func() { _ = server.Serve(listener) }()
	t.Cleanup(server.Stop)
	return endpoints.Target{Endpoints: []string{listener.Addr().String()}, Certs: dir}
}

func TestAGuessedCertificateIsDroppedForANodeWithoutTLS(t *testing.T) {
	t.Parallel()
	a, target := &App{Timeout: 3 * time.Second, timeoutSet: true}, mismatchedTarget(t)
	target.Borrowed = true
	c, err := a.open(t.Context(), target)
	if err != nil {
		t.Fatal(err)
	}
	_ = c.Close()
}

func TestAChosenCertificateIsNotDropped(t *testing.T) {
	t.Parallel()
	a := &App{Timeout: 3 * time.Second, timeoutSet: true}
	_, err := a.open(t.Context(), mismatchedTarget(t))
	if err == nil || !strings.Contains(err.Error(), "omit --certs") ||
		strings.Contains(err.Error(), "start the nodes") {
		t.Errorf("got %v, want only the advice to omit --certs", err)
	}
}

func TestTheAdviceDoesNotDependOnWordsInTheAddress(t *testing.T) {
	t.Parallel()
	a := &App{Timeout: time.Millisecond, timeoutSet: true}
	_, err := a.open(t.Context(), endpoints.Target{Endpoints: []string{"127.0.0.1:certificate"}})
	if err == nil || !strings.Contains(err.Error(), "start the nodes") {
		t.Errorf("got %v, want the advice to start the nodes", err)
	}
}
