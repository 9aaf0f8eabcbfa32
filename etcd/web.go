package etcd

import (
	"context"
	"encoding/json"
	"errors"
	"io"
	"log/slog"
	"math"
	"net"
	"net/http"
	"slices"
	"strings"
	"time"

	"github.com/grpc-ecosystem/grpc-gateway/v2/runtime"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/etcdserverpb/gw"
	"go.etcd.io/etcd/api/v3/version"
	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/encoding/protojson"

	"github.com/flotilla-kv/flotilla/internal/access"
)

// Clients of etcd use one port for gRPC and for HTTP: the gateway that speaks JSON, the version,
// and the health. A connection shows by its first bytes which it is.

const (
	preface       = "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
	tlsHandshake  = 0x16
	sniffTimeout  = 10 * time.Second
	idleTimeout   = 2 * time.Minute
	healthTimeout = 2 * time.Second
	maxSniffing   = 1024
)

// Serve serves connections of clients of etcd until ctx ends. g has the services of s, and its
// options.
func (s *Server) Serve(ctx context.Context, ln net.Listener, g *grpc.Server) error {
	group, ctx := errgroup.WithContext(ctx)
	s.ctx = ctx
	defer s.running.Wait()
	w, err := s.newGateway()
	if err != nil {
		return err
	}
	w.http.Handler = either(g, w.http.Handler)
	d := &divider{
		ln: ln, grpc: newBranch(ln.Addr()), http: newBranch(ln.Addr()), tls: s.cfg.TLS,
		places: make(chan struct{}, maxSniffing),
	}
	group.Go(func() error { return ended(ctx, w.inner.Serve(w.calls)) })
	group.Go(func() error { return ended(ctx, w.http.Serve(d.http)) })
	context.AfterFunc(ctx, func() {
		_ = w.http.Close()
		_ = w.conn.Close()
		w.inner.Stop()
	})
	group.Go(func() error { return ended(ctx, g.Serve(d.grpc)) })
	group.Go(func() error { return ended(ctx, d.run()) })
	group.Go(func() error {
		<-ctx.Done()
		_ = ln.Close()
		g.Stop()
		return nil
	})
	return group.Wait()
}

// ended turns what a server returns that was stopped into nil.
func ended(ctx context.Context, err error) error {
	if ctx.Err() != nil {
		return nil
	}
	return err
}

// either gives calls of gRPC to its server: some clients say only then that they speak it.
func either(g *grpc.Server, others http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.ProtoMajor == 2 && strings.HasPrefix(r.Header.Get("Content-Type"), "application/grpc") {
			g.ServeHTTP(w, r)
			return
		}
		others.ServeHTTP(w, r)
	})
}

// gateway is the server of HTTP. It turns JSON into calls of this very server, by way of
// connections in memory.
type gateway struct {
	http  *http.Server
	inner *grpc.Server
	calls *branch
	conn  *grpc.ClientConn
}

func (s *Server) newGateway() (*gateway, error) {
	w := &gateway{inner: grpc.NewServer(s.Options()...), calls: newBranch(&net.UnixAddr{Name: "gateway"})}
	s.Register(w.inner)
	var err error
	w.conn, err = grpc.NewClient("passthrough:///gateway",
		grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(math.MaxInt32)), // as without JSON
		grpc.WithContextDialer(func(context.Context, string) (net.Conn, error) {
			near, far := net.Pipe()
			w.calls.give(far)
			return near, nil
		}))
	if err != nil {
		return nil, err
	}
	// Clients know the names of etcd, and that what is zero is left out.
	api := runtime.NewServeMux(runtime.WithMarshalerOption(runtime.MIMEWildcard, &runtime.JSONPb{
		MarshalOptions:   protojson.MarshalOptions{UseProtoNames: true},
		UnmarshalOptions: protojson.UnmarshalOptions{DiscardUnknown: true},
	}), runtime.WithMetadata(func(_ context.Context, r *http.Request) metadata.MD {
		id, _ := r.Context().Value(callID{}).(string)
		return metadata.Pairs(hostKey, r.Host, callKey, id)
	}), runtime.WithIncomingHeaderMatcher(func(header string) (string, bool) {
		name, ok := runtime.DefaultHeaderMatcher(header)
		return name, ok && !strings.HasPrefix(strings.ToLower(name), ownKeys)
	}))
	register := []func(context.Context, *runtime.ServeMux, *grpc.ClientConn) error{
		gw.RegisterKVHandler, gw.RegisterWatchHandler, gw.RegisterLeaseHandler,
		gw.RegisterClusterHandler, gw.RegisterMaintenanceHandler, gw.RegisterAuthHandler,
	}
	for _, f := range register {
		if err := f(s.ctx, api, w.conn); err != nil {
			return nil, err
		}
	}
	mux := http.NewServeMux()
	mux.Handle("/v3/", s.known(api))
	mux.HandleFunc("/v3beta/", func(w http.ResponseWriter, r *http.Request) { // of older clients
		r = r.Clone(r.Context())
		r.URL.Path, r.URL.RawPath = "/v3"+strings.TrimPrefix(r.URL.Path, "/v3beta"), ""
		mux.ServeHTTP(w, r)
	})
	mux.HandleFunc("GET /version", func(w http.ResponseWriter, _ *http.Request) {
		write(w, map[string]string{
			"etcdserver": version.Version, "etcdcluster": release(), "storage": release(),
		})
	})
	mux.HandleFunc("GET /health", s.health)
	mux.HandleFunc("GET /livez", func(w http.ResponseWriter, _ *http.Request) {
		_, _ = io.WriteString(w, "ok\n")
	})
	mux.HandleFunc("GET /readyz", func(w http.ResponseWriter, r *http.Request) {
		if _, err := s.healthy(r); err != nil {
			http.Error(w, err.Error(), http.StatusServiceUnavailable)
			return
		}
		_, _ = io.WriteString(w, "ok\n")
	})
	w.http = &http.Server{
		Handler: mux, ReadHeaderTimeout: sniffTimeout, IdleTimeout: idleTimeout,
		ErrorLog: slog.NewLogLogger(s.cfg.Logger.Handler(), slog.LevelDebug),
	}
	return w, nil
}

func write(w http.ResponseWriter, m any) {
	w.Header().Set("Content-Type", "application/json")
	_ = json.NewEncoder(w).Encode(m)
}

// healthy asks the keyspace whether it answers, and which alarms there are.
func (s *Server) healthy(r *http.Request) (alarms []string, err error) {
	ctx, cancel := context.WithTimeout(r.Context(), healthTimeout)
	defer cancel()
	now := &pb.StatusResponse{}
	ctx, _, err = s.admit(calledBy(ctx, r), r.URL.Path, access.Read)
	if err != nil {
		return nil, err
	}
	err = s.ask(ctx, &pb.StatusRequest{}, now, true)
	return now.Errors, err
}

// health says whether the keyspace answers and has no alarm but those that the caller excludes.
func (s *Server) health(w http.ResponseWriter, r *http.Request) {
	state := map[string]string{"health": "true", "reason": ""}
	alarms, err := s.healthy(r)
	for _, a := range alarms {
		if err == nil && !slices.Contains(r.URL.Query()["exclude"], a) {
			err = errors.New("ALARM " + a)
		}
	}
	if err != nil {
		state["health"], state["reason"] = "false", err.Error()
		w.WriteHeader(http.StatusServiceUnavailable)
	}
	write(w, state)
}
