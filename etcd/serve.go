package etcd

import (
	"context"
	"encoding/json"
	"math"
	"net"
	"net/http"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/grpc-ecosystem/grpc-gateway/v2/runtime"
	"go.etcd.io/etcd/api/v3/etcdserverpb/gw"
	"go.etcd.io/etcd/api/v3/version"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/encoding/protojson"

	"github.com/flotilla-kv/flotilla/internal/activity"
	"github.com/flotilla-kv/flotilla/internal/webguard"
	"github.com/flotilla-kv/flotilla/server/membudget"
	"github.com/flotilla-kv/flotilla/server/muxport"
)

// drainTimeout bounds a drain. All calls except large reads finish sooner.
const drainTimeout = requestTimeout + time.Second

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
	var inner sync.WaitGroup
	inner.Go(func() { _ = w.inner.Serve(w.calls) }) // its listener cannot fail
	// etcd clients use one port for both gRPC and HTTP: the JSON gateway, version and health.
	port := muxport.Port{
		GRPC: g, OverHTTP: w.inner, HTTP: w.http,
		MaxStreams: maxStreams, Logger: s.cfg.Logger, CallWindow: s.cfg.Memory.CallWindow(),
		// A port with its own certificate has no Auth to reject plaintext calls.
		TLS: s.cfg.TLS, TLSOnly: s.cfg.TLS != nil && s.cfg.Auth == nil,
		Activity: s.cfg.Activity, GRPCProtocol: activity.Etcd, HTTPProtocol: activity.EtcdHTTP,
		Drain: s.cfg.Drain, DrainTimeout: drainTimeout,
		StopStreams: s.stopStreams, Stopping: w.locks.stop,
	}
	err = port.Serve(ctx, ln)
	_ = w.conn.Close()
	w.inner.Stop()
	inner.Wait()
	return err
}

// gateway is the HTTP server. It translates JSON into gRPC calls to this server, over in-memory
// connections.
type gateway struct {
	http  http.Handler
	inner *grpc.Server
	calls *muxport.Listener
	conn  *grpc.ClientConn
	locks *lockService // shared with the gRPC server
}

func (s *Server) newGateway() (*gateway, error) {
	w := &gateway{
		inner: grpc.NewServer(append(s.Options(), grpc.WaitForHandlers(true))...),
		calls: muxport.NewListener(&net.UnixAddr{Name: "gateway"}),
		locks: newLockService(s),
	}
	s.Register(w.inner)
	w.locks.register(w.inner)
	var err error
	w.conn, err = grpc.NewClient("passthrough:///gateway",
		grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithStaticStreamWindowSize(membudget.MinWindow),
		// same limit as for gRPC
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(math.MaxInt32)),
		grpc.WithContextDialer(func(context.Context, string) (net.Conn, error) {
			near, far := net.Pipe()
			w.calls.Deliver(far)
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
	w.http = webguard.Handler(mux, s.cfg.Hosts)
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
		// etcd clients send tokens and "hasleader" as Grpc-Metadata-*, which the default drops.
		name, ok := runtime.LegacyHeaderMatcher(header)
		return name, ok && !strings.HasPrefix(strings.ToLower(name), gatewayKeyPrefix)
	}))
}

func writeJSON(w http.ResponseWriter, m any) {
	w.Header().Set("Content-Type", "application/json")
	_ = json.NewEncoder(w).Encode(m)
}
