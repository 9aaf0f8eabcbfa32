package server

import (
	"errors"
	"fmt"
	"log/slog"
	"net"
	"os"
	"syscall"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/flotilla-kv/flotilla/internal/hlc/osclock"
	"github.com/flotilla-kv/flotilla/internal/testport"
	"github.com/flotilla-kv/flotilla/rpc"
)

func TestOneEtcdConnectionCarriesThousandsOfStreams(t *testing.T) {
	t.Parallel()
	c := etcdNode(t)
	for range rpc.MaxConcurrentStreams + 100 {
		if _, err := c.LeaseKeepAlive(c.ctx); err != nil {
			t.Fatal(err)
		}
	}
	c.put(t, "k", "v")
}

func TestTheMemberListNamesThePortOfAKeyspace(t *testing.T) {
	t.Parallel()
	cfg, at := testConfig(t), testport.Draw(t, 1)[0]
	cfg.EtcdKeyspaces = []string{"orders=" + at} // and no --etcd
	run(t, cfg)
	conn, err := grpc.NewClient("passthrough:///"+at,
		grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	r, err := pb.NewClusterClient(conn).MemberList(t.Context(), &pb.MemberListRequest{})
	if err != nil || fmt.Sprint(r.Members[0].ClientURLs) != "[http://"+at+"]" {
		t.Errorf("the members are %v, %v", r, err)
	}
}

// failingListener returns its errors before it accepts a connection.
type failingListener struct {
	net.Listener
	errs []syscall.Errno
}

func (l *failingListener) Accept() (net.Conn, error) {
	if len(l.errs) == 0 {
		return l.Listener.Accept()
	}
	err := &net.OpError{Op: "accept", Err: os.NewSyscallError("accept4", l.errs[0])}
	l.errs = l.errs[1:]
	return nil, err
}

// gRPC and net/http retry after EMFILE by themselves, but not after the other errors.
func TestListenersSurviveAcceptErrors(t *testing.T) {
	t.Parallel()
	ln, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer ln.Close()
	log := &logLines{}
	s := &Server{cfg: Config{Logger: slog.New(slog.NewTextHandler(log, nil))}, clock: osclock.New()}
	errs := []syscall.Errno{syscall.EMFILE, syscall.ENOBUFS, syscall.ENOMEM, syscall.EPROTO}
	bounded := s.bounded(&failingListener{ln, errs}, 1)
	dialled, err := net.Dial("tcp", ln.Addr().String())
	if err != nil {
		t.Fatal(err)
	}
	defer dialled.Close()
	conn, err := bounded.Accept()
	if err != nil {
		t.Fatal(err)
	}
	_ = conn.Close()
	if log.count("too many open files") == 0 {
		t.Error("the error was not logged")
	}
	_ = ln.Close()
	if _, err := bounded.Accept(); !errors.Is(err, net.ErrClosed) {
		t.Errorf("a closed listener returns %v", err)
	}
}
