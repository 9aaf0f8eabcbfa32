package etcd

import (
	"context"
	"encoding/json"
	"log/slog"
	"math"
	"net"
	"net/http"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/grpc-ecosystem/grpc-gateway/v2/runtime"
	"go.etcd.io/etcd/api/v3/etcdserverpb/gw"
	"go.etcd.io/etcd/api/v3/version"
	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/encoding/protojson"
)

// etcd clients use one port for both gRPC and HTTP (the JSON gateway, version and health
// endpoints). The first bytes of a connection identify the protocol.

const (
	preface      = "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
	tlsHandshake = 0x16
	sniffTimeout = 10 * time.Second
	idleTimeout  = 2 * time.Minute

	// drainGrace lets in-flight messages arrive between the steps of a drain.
	drainGrace = 100 * time.Millisecond
	// drainTimeout bounds a drain. All calls except large reads finish sooner.
	drainTimeout = requestTimeout + time.Second
)

// Serve serves etcd clients until ctx ends or a drain completes (Config.Drain). g must have been
// created with s.Options and passed to s.Register.
func (s *Server) Serve(ctx context.Context, ln net.Listener, g *grpc.Server) error {
	// Background work must outlive the handlers, or they would report its cancellation to their
	// clients.
	var stop context.CancelFunc
	s.ctx, stop = context.WithCancel(context.WithoutCancel(ctx))
	defer s.running.Wait()
	defer stop()
	w, err := s.newGateway()
	if err != nil {
		return err
	}
	w.locks.register(g)
	// GracefulStop aborts calls that came through ServeHTTP, so they go to the inner server, which
	// stops only after the HTTP server has drained.
	w.http.Handler = routeGRPC(w.inner, w.http.Handler)
	d := &connMux{
		ln: ln, grpc: newMuxListener(ln.Addr()), http: newMuxListener(ln.Addr()), tls: s.cfg.TLS,
		activity: s.cfg.Activity, tlsOnly: s.cfg.TLS != nil && s.cfg.Auth == nil,
	}
	defer d.running.Wait()
	group, ctx := errgroup.WithContext(ctx)
	var closing atomic.Bool
	serve := func(f func() error) {
		group.Go(func() error {
			if err := f(); !closing.Load() {
				return err
			}
			return nil
		})
	}
	serve(func() error { return w.inner.Serve(w.calls) })
	serve(func() error { return w.http.Serve(d.http) })
	serve(func() error { return g.Serve(d.grpc) })
	sniffing, stopSniffing := context.WithCancel(ctx)
	defer stopSniffing()
	serve(func() error { return d.run(sniffing) })

	select {
	case <-ctx.Done():
	case <-s.cfg.Drain:
	}
	closing.Store(true)
	_ = ln.Close()
	var draining sync.WaitGroup
	if ctx.Err() == nil {
		s.drain(ctx, g, w.http, &draining)
	}
	stopSniffing()
	w.locks.stop()
	_ = w.http.Close()
	_ = w.conn.Close()
	w.inner.Stop()
	g.Stop()
	draining.Wait()
	return group.Wait()
}

// drain moves clients to other nodes without failing any call. The listener is already closed.
//
// GOAWAY makes a client send new calls elsewhere, and lets those in progress finish. Watch and
// keep-alive streams never finish, so they are ended with an error that clients retry. This must
// happen after GOAWAY, or a client would reopen them on the same connection.
func (s *Server) drain(
	ctx context.Context, g *grpc.Server, web *http.Server, draining *sync.WaitGroup,
) {
	ctx, cancel := context.WithTimeout(ctx, drainTimeout)
	defer cancel()
	grace := func() {
		select {
		case <-time.After(drainGrace):
		case <-ctx.Done():
		}
	}
	grace() // let newly accepted connections send their first request
	draining.Go(func() {
		grace()
		s.stopStreams()
	})
	stopped := make(chan struct{})
	draining.Go(func() {
		defer close(stopped)
		g.GracefulStop() // returns no later than Stop
	})
	_ = web.Shutdown(ctx) // fails if ctx ends; the caller then closes the connections
	select {
	case <-stopped:
	case <-ctx.Done():
	}
}

// routeGRPC passes gRPC requests to g. Some gRPC clients can be recognized only by their content
// type.
func routeGRPC(g *grpc.Server, others http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.ProtoMajor == 2 && strings.HasPrefix(r.Header.Get("Content-Type"), "application/grpc") {
			g.ServeHTTP(w, r)
			return
		}
		others.ServeHTTP(w, r)
	})
}

// gateway is the HTTP server. It translates JSON into gRPC calls to this server, over in-memory
// connections.
type gateway struct {
	http  *http.Server
	inner *grpc.Server
	calls *muxListener
	conn  *grpc.ClientConn
	locks *lockService // shared with the gRPC server
}

func (s *Server) newGateway() (*gateway, error) {
	w := &gateway{
		inner: grpc.NewServer(append(s.Options(), grpc.WaitForHandlers(true))...),
		calls: newMuxListener(&net.UnixAddr{Name: "gateway"}),
		locks: newLockService(s),
	}
	s.Register(w.inner)
	w.locks.register(w.inner)
	var err error
	w.conn, err = grpc.NewClient("passthrough:///gateway",
		grpc.WithTransportCredentials(insecure.NewCredentials()),
		// same limit as for gRPC
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(math.MaxInt32)),
		grpc.WithContextDialer(func(context.Context, string) (net.Conn, error) {
			near, far := net.Pipe()
			w.calls.deliver(far)
			return near, nil
		}))
	if err != nil {
		return nil, err
	}
	api := newJSONMux()
	register := []func(context.Context, *runtime.ServeMux, *grpc.ClientConn) error{
		gw.RegisterKVHandler, gw.RegisterWatchHandler, gw.RegisterLeaseHandler,
		gw.RegisterClusterHandler, gw.RegisterMaintenanceHandler, gw.RegisterAuthHandler,
		w.locks.registerJSON,
	}
	for _, f := range register {
		if err := f(s.ctx, api, w.conn); err != nil {
			return nil, err
		}
	}
	mux := http.NewServeMux()
	mux.Handle("/v3/", s.authenticateHTTP(api))
	mux.HandleFunc("/v3beta/", func(w http.ResponseWriter, r *http.Request) { // for older clients
		r = r.Clone(r.Context())
		r.URL.Path, r.URL.RawPath = "/v3"+strings.TrimPrefix(r.URL.Path, "/v3beta"), ""
		mux.ServeHTTP(w, r)
	})
	mux.HandleFunc("GET /version", func(w http.ResponseWriter, _ *http.Request) {
		writeJSON(w, map[string]string{
			"etcdserver": version.Version, "etcdcluster": apiRelease(), "storage": apiRelease(),
		})
	})
	mux.HandleFunc("GET /metrics", s.serveMetrics)
	s.registerHealth(mux)
	w.http = &http.Server{
		Handler: mux, ReadHeaderTimeout: sniffTimeout, IdleTimeout: idleTimeout,
		ErrorLog: slog.NewLogLogger(s.cfg.Logger.Handler(), slog.LevelDebug),
		HTTP2:    &http.HTTP2Config{MaxConcurrentStreams: maxStreams},
	}
	return w, nil
}

// newJSONMux returns a router for the JSON API, without routes.
func newJSONMux() *runtime.ServeMux {
	// Like etcd, use the protobuf field names and omit zero values.
	return runtime.NewServeMux(runtime.WithMarshalerOption(runtime.MIMEWildcard, &runtime.JSONPb{
		MarshalOptions:   protojson.MarshalOptions{UseProtoNames: true},
		UnmarshalOptions: protojson.UnmarshalOptions{DiscardUnknown: true},
	}), runtime.WithMetadata(func(_ context.Context, r *http.Request) metadata.MD {
		id, _ := r.Context().Value(callID{}).(string)
		secure := strconv.FormatBool(r.TLS != nil)
		return metadata.Pairs(hostKey, r.Host, callKey, id, tlsKey, secure)
	}), runtime.WithIncomingHeaderMatcher(func(header string) (string, bool) {
		name, ok := runtime.DefaultHeaderMatcher(header)
		return name, ok && !strings.HasPrefix(strings.ToLower(name), gatewayKeyPrefix)
	}))
}

func writeJSON(w http.ResponseWriter, m any) {
	w.Header().Set("Content-Type", "application/json")
	_ = json.NewEncoder(w).Encode(m)
}
