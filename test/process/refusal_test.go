package process

import (
	"bufio"
	"bytes"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"
	"google.golang.org/protobuf/types/known/emptypb"
)

// refusalTime is the timeout of one request to a port.
const refusalTime = 10 * time.Second

// apiPort is where the machines serve the public API.
const apiPort = "7241"

// isPublic reports whether the public API serves a path or a method to anyone, for load balancers.
func isPublic(name string) bool {
	return name == "/healthz" || strings.HasPrefix(name, "/grpc.health.")
}

// rejectsAnonymous sends every kind of request to every open port of a machine, with and without
// TLS, but without a client certificate.
func rejectsAnonymous(t *testing.T, n *network, m *machine) {
	t.Helper()
	space := n.of(m.number)
	ports := strings.Fields(m.run(`ss --tcp --listening --numeric --no-header | awk '{ print $4 }'`))
	if len(ports) < 2 {
		t.Fatalf("%s listens only on %v, want gRPC and HTTP ports", m.address, ports)
	}
	methods, refused := rpcs(t), map[string]bool{}
	for _, port := range ports {
		private := func(names ...string) []string {
			return slices.DeleteFunc(slices.Clone(names), func(name string) bool {
				return strings.HasSuffix(port, ":"+apiPort) && isPublic(name)
			})
		}
		for _, secure := range []bool{false, true} {
			for _, path := range private(
				"/", "/metrics", "/healthz", "/readyz", "/debug/pprof/", "/debug/pprof/heap",
				"/v1/keys", "/v1/keys/hello",
			) {
				refusesHTTP(t, space, port, path, secure)
			}
			refusesCalls(t, space, port, private(methods...), secure, refused)
		}
	}
	for _, method := range methods {
		if !refused[method] {
			t.Errorf("%s does not serve %s on any of its ports %v", m.address, method, ports)
		}
	}
}

// anonymousTLS returns a TLS config that trusts any server and has no client certificate.
func anonymousTLS(protocol string) *tls.Config {
	return &tls.Config{InsecureSkipVerify: true, NextProtos: []string{protocol}}
}

func refusesHTTP(t *testing.T, space, port, path string, secure bool) {
	t.Helper()
	var config *tls.Config
	if secure {
		config = anonymousTLS("http/1.1")
	}
	switch code, text, err := get(t, space, port, path, config); {
	case errors.Is(err, os.ErrDeadlineExceeded):
		t.Errorf("%s%s (TLS: %v): not rejected within %v", port, path, secure, refusalTime)
	case err == nil && code < http.StatusBadRequest:
		t.Errorf("%s%s (TLS: %v) was served to an anonymous caller: %d %.100s", port, path, secure, code, text)
	}
}

// get fetches a page, without TLS if the config is nil.
func get(
	t *testing.T, space, port, path string, config *tls.Config,
) (code int, text []byte, err error) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), refusalTime)
	defer cancel()
	conn, err := dial(space)(ctx, port)
	if err != nil {
		t.Fatalf("%s: %v", port, err)
	}
	defer func() { _ = conn.Close() }()
	_ = conn.SetDeadline(time.Now().Add(refusalTime))
	if config != nil {
		conn = tls.Client(conn, config)
	}
	if _, err := fmt.Fprintf(conn, "GET %s HTTP/1.1\r\nHost: flotilla\r\n\r\n", path); err != nil {
		return 0, nil, err
	}
	reply, err := http.ReadResponse(bufio.NewReader(conn), nil)
	if err != nil {
		return 0, nil, err
	}
	defer func() { _ = reply.Body.Close() }()
	text, err = io.ReadAll(reply.Body)
	return reply.StatusCode, text, err
}

// hasMetrics checks that a caller with a certificate can read the metrics, which shows that the
// other callers were rejected for lacking one.
func hasMetrics(t *testing.T, n *network, m *machine) {
	t.Helper()
	const file = "cat /var/lib/flotilla/certs/node."
	pair, err := tls.X509KeyPair([]byte(m.run(file+"crt")), []byte(m.run(file+"key")))
	if err != nil {
		t.Fatal(err)
	}
	config := anonymousTLS("http/1.1")
	config.Certificates = []tls.Certificate{pair}
	code, text, err := get(t, n.of(m.number), "127.0.0.1:7081", "/metrics", config)
	if err != nil || code != http.StatusOK || !bytes.Contains(text, []byte("\nflotilla_ready 1\n")) {
		t.Errorf("with a certificate %s serves no metrics: %d, %v", m.address, code, err)
	}
}

// rpcs returns the methods of all of a node's gRPC services.
func rpcs(t *testing.T) []string {
	t.Helper()
	methods := []string{ // methods without a descriptor, and one that all gRPC servers have
		"/flotilla.KV/Stream", "/flotilla.Watch/Stream", "/flotilla.Peer/Messages",
		"/flotilla.Peer/Snapshot", "/grpc.health.v1.Health/Check",
	}
	protoregistry.GlobalFiles.RangeFiles(func(f protoreflect.FileDescriptor) bool {
		for i := range f.Services().Len() {
			service := f.Services().Get(i)
			for k := range service.Methods().Len() {
				methods = append(methods,
					fmt.Sprintf("/%s/%s", service.FullName(), service.Methods().Get(k).Name()))
			}
		}
		return true
	})
	if len(methods) < 10 {
		t.Fatalf("only the methods %v are known", methods)
	}
	return methods
}

// refusesCalls records which methods are rejected as unauthenticated.
func refusesCalls(
	t *testing.T, space, port string, methods []string, secure bool, refused map[string]bool,
) {
	t.Helper()
	creds := insecure.NewCredentials()
	if secure {
		creds = credentials.NewTLS(anonymousTLS("h2"))
	}
	conn, err := grpc.NewClient("passthrough:///"+port, grpc.WithTransportCredentials(creds),
		grpc.WithContextDialer(dial(space)))
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	for _, method := range methods {
		ctx, cancel := context.WithTimeout(t.Context(), refusalTime)
		err := call(ctx, conn, method)
		cancel()
		code := status.Code(err)
		if secure && errors.Is(err, rpctypes.ErrGRPCAuthFailed) { // the response to a wrong password
			code = codes.Unauthenticated
		}
		switch code {
		case codes.Unauthenticated, codes.PermissionDenied:
			refused[method] = true
		case codes.Unavailable: // the connection is refused
		case codes.Unimplemented: // served on another port
		default:
			t.Fatalf("%s%s (TLS: %v) did not reject an anonymous caller: %v", port, method, secure, err)
		}
	}
}

// call invokes any kind of method with an empty request and waits for the first response.
func call(ctx context.Context, conn *grpc.ClientConn, method string) error {
	both := &grpc.StreamDesc{ClientStreams: true, ServerStreams: true}
	stream, err := conn.NewStream(ctx, both, method)
	if err != nil {
		return err
	}
	if err := stream.SendMsg(&emptypb.Empty{}); err != nil && !errors.Is(err, io.EOF) {
		return err
	}
	if err := stream.CloseSend(); err != nil {
		return err
	}
	return stream.RecvMsg(&emptypb.Empty{})
}
