package server

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/http"
	"sync/atomic"
	"syscall"
	"time"

	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc"

	"github.com/flotilla-kv/flotilla/etcd"
	"github.com/flotilla-kv/flotilla/internal/hlc/osclock"
	"github.com/flotilla-kv/flotilla/internal/readonly"
	"github.com/flotilla-kv/flotilla/internal/refusal"
	"github.com/flotilla-kv/flotilla/rpc"
	"github.com/flotilla-kv/flotilla/server/auth"
	"github.com/flotilla-kv/flotilla/server/internal/alarm"
	"github.com/flotilla-kv/flotilla/server/internal/connlimit"
	"github.com/flotilla-kv/flotilla/server/internal/noderpc"
	"github.com/flotilla-kv/flotilla/server/repair"
	"github.com/flotilla-kv/flotilla/store"
)

// Server owns a node's ports and store. The node gets its identity in Run.
type Server struct {
	cfg         Config // immutable once Run is called
	began       time.Time
	store       *store.Store
	connections int // connection limit of the gRPC port
	grpcLn      net.Listener
	supportConn rpc.DatagramConn // same port as grpcLn
	httpLn      net.Listener
	etcdPorts   []etcdPort
	apiPort     *clientPort // nil if the public API is off
	advertise   string
	auth        *auth.Manager
	clock       *osclock.Clock
	clocks      *clockKeeper
	notice      *notices
	alarms      alarm.Set
	repair      repair.Record        // as of the start
	node        atomic.Pointer[node] // nil until booted

	etcdMetrics    etcd.Metrics
	keyspaceStates keyspaceStates

	stopStarting func() // ends serveStarting; nil before that is called

	// skipHandover makes a drain keep its leaders. Tests set it before they stop a whole cluster.
	skipHandover atomic.Bool
}

// New validates the configuration, and opens the ports and then the store. Errors are single lines
// that name the remedy. Nothing runs until Run, and the caller must call Run or Close.
func New(cfg Config) (*Server, error) {
	s, err := openPorts(cfg)
	if err != nil {
		return nil, err
	}
	monotonic := func() time.Duration { return time.Since(s.began) }
	if err = s.resumeRepair(); err == nil {
		s.store, err = openStore(s.cfg, monotonic)
	}
	if err != nil {
		s.closePorts()
		if readonly.Is(err) { // the store would blame the disk
			err = fmt.Errorf("--data %s: %w", s.cfg.Data, readonly.Explain(syscall.EROFS))
		} else {
			err = store.Explain(err)
		}
		return nil, errors.Join(err, s.auth.Close())
	}
	return s, nil
}

// openPorts returns a Server that has its ports, but no store.
func openPorts(cfg Config) (*Server, error) {
	s := &Server{began: time.Now(), cfg: cfg.WithDefaults()}
	if err := s.cfg.Validate(); err != nil {
		return nil, fmt.Errorf("invalid configuration: %w", err)
	}
	m := s.cfg.Machine
	s.clock = m.Clock()
	s.clocks = newClockKeeper(s, s.clock)
	s.notice = &notices{out: s.cfg.Notice}
	var err error
	s.auth, err = auth.New(auth.Config{
		Certs: s.cfg.Certs, Plaintext: s.cfg.Plaintext, OpenHTTP: s.cfg.OpenHTTP,
		AuditLog: s.cfg.AuditLog, Logger: s.cfg.Logger, EtcdTLS: s.cfg.EtcdTLS.External,
		Dialer: m.Dial,
	})
	if err != nil {
		return nil, err
	}
	if s.connections, err = connlimit.Max(); err != nil {
		return nil, err
	}
	if s.grpcLn, s.supportConn, err = m.listenBoth(s.cfg.Listen, m.listenSupport); err != nil {
		return nil, err
	}
	if s.httpLn, err = m.listen("--http", s.cfg.HTTP); err != nil {
		s.closePorts()
		return nil, err
	}
	if err := errors.Join(s.listenEtcd(), s.listenAPI()); err != nil {
		s.closePorts()
		return nil, err
	}
	if s.advertise = s.cfg.Advertise; s.advertise == "" {
		s.advertise = s.defaultAdvertise()
	}
	if err := s.checkTLS(); err != nil {
		s.closePorts()
		return nil, errors.Join(err, s.auth.Close())
	}
	return s, nil
}

// defaultAdvertise returns the address of a node without --advertise. It prefers the bound IP
// address to a name in --listen, which other machines may be unable to resolve. But they verify
// the certificate against the host that they dial, so it must be one that the certificate covers.
func (s *Server) defaultAdvertise() string {
	host, port, _ := net.SplitHostPort(s.Addr()) // resolves port 0
	if id := s.auth.Identity; id != nil && !id.Covers(host) {
		host = addressHost(s.cfg.Listen)
	}
	return net.JoinHostPort(host, port)
}

// listen opens a TCP port. Its errors name the flag and the remedy.
func (m Machine) listen(flag, addr string) (net.Listener, error) {
	ln, err := m.Listen("tcp", addr)
	switch {
	case errors.Is(err, syscall.EADDRINUSE):
		return nil, fmt.Errorf("%s %s: the port is in use: stop the process that uses it, or choose another with %s", flag, addr, flag)
	case err != nil:
		return nil, fmt.Errorf("%s %s: cannot listen: %w", flag, addr, err)
	}
	return ln, nil
}

// portAttempts is how many system-assigned ports listenBoth tries.
const portAttempts = 16

// listenBoth opens the same port for TCP and UDP. For port 0, the system picks a free TCP port that
// may be in use for UDP, so it retries.
func (m Machine) listenBoth(
	addr string, udp func(net.Addr) (rpc.DatagramConn, error),
) (net.Listener, rpc.DatagramConn, error) {
	_, port, _ := net.SplitHostPort(addr)
	for draw := 1; ; draw++ {
		ln, err := m.listen("--listen", addr)
		if err != nil {
			return nil, nil, err
		}
		conn, err := udp(ln.Addr())
		if err == nil {
			return ln, conn, nil
		}
		_ = ln.Close()
		if port != "0" || draw == portAttempts || !errors.Is(err, syscall.EADDRINUSE) {
			return nil, nil, err
		}
	}
}

// listenSupport opens the UDP port with the same address as a TCP listener.
func (m Machine) listenSupport(addr net.Addr) (rpc.DatagramConn, error) {
	tcp := addr.(*net.TCPAddr)
	conn, err := m.ListenUDP(&net.UDPAddr{IP: tcp.IP, Port: tcp.Port, Zone: tcp.Zone})
	if err != nil {
		return nil, fmt.Errorf("--listen %s: cannot open the port for UDP, which node support needs: %w", addr, err)
	}
	return conn, nil
}

func (s *Server) closePorts() {
	if s.supportConn != nil {
		_ = s.supportConn.Close()
	}
	for _, ln := range []net.Listener{s.grpcLn, s.httpLn} {
		if ln != nil {
			_ = ln.Close()
		}
	}
	for _, p := range s.clientPorts() {
		_ = p.ln.Close()
	}
}

// Close releases the resources of a Server that was never run.
func (s *Server) Close() error {
	s.closePorts()
	return errors.Join(s.store.Close(), s.auth.Close())
}

// Addr returns the host:port of the gRPC listener.
func (s *Server) Addr() string { return s.grpcLn.Addr().String() }

// HTTPAddr returns the host:port of the HTTP listener.
func (s *Server) HTTPAddr() string { return s.httpLn.Addr().String() }

// Run starts the node and serves until ctx is done or a component fails. When ctx is done, the node
// first transfers its leaders, for at most DrainTimeout. Run closes the store, and returns nil if
// the node stopped as requested.
func (s *Server) Run(ctx context.Context) error {
	web := &http.Server{
		Handler: s.mux(), ReadHeaderTimeout: httpHeaderTimeout, IdleTimeout: httpIdleTimeout,
		ErrorLog:    slog.NewLogLogger(s.cfg.Logger.Handler(), slog.LevelDebug),
		ConnContext: auth.HTTPConnContext,
	}
	// HTTP outlives the drain, so that health checks work until the end.
	outer, stop := context.WithCancel(context.WithoutCancel(ctx))
	defer stop()
	g, gctx := errgroup.WithContext(outer)
	g.Go(func() error {
		err := web.Serve(s.auth.HTTPListener(s.limited(s.httpLn, connlimit.MaxHTTP)))
		if !errors.Is(err, http.ErrServerClosed) {
			return fmt.Errorf("serve http: %w", err)
		}
		return nil
	})
	g.Go(func() error {
		<-gctx.Done()
		return web.Close()
	})
	g.Go(func() error {
		defer stop()
		ctx, cancel := context.WithCancel(ctx)
		defer cancel()
		defer context.AfterFunc(gctx, cancel)()
		return store.Explain(s.runNode(ctx))
	})
	err := g.Wait()
	s.closePorts() // those that were served are closed already
	if cerr := s.store.Close(); cerr != nil {
		err = errors.Join(err, fmt.Errorf("close the store: %w", cerr))
	}
	if cerr := s.auth.Close(); cerr != nil {
		err = errors.Join(err, fmt.Errorf("close the audit log: %w", cerr))
	}
	return err
}

func (s *Server) runNode(ctx context.Context) error {
	m, err := s.boot(ctx)
	defer func() {
		if s.stopStarting != nil {
			s.stopStarting()
		}
	}()
	if err != nil {
		if ctx.Err() != nil {
			return nil // stopped while waiting
		}
		return err
	}
	if !s.awaitClockBound(ctx) {
		return nil // stopped while waiting
	}
	n, err := newNode(s, m)
	if err != nil {
		return err
	}
	s.node.Store(n)
	s.stopStarting()
	err = n.run(ctx)
	if errors.Is(err, errOlderCluster) {
		return s.yield(err)
	}
	if err != nil {
		return err
	}
	if err := n.endBound(); err != nil {
		return err
	}
	if n.repairCause != "" && !n.isDecommissioned() {
		return repairApproved{n.repairCause}
	}
	return n.exitError()
}

// serveWaiting answers calls while the node has no identity, so that callers learn immediately that
// it is waiting to join.
func (s *Server) serveWaiting() (stop func(), err error) {
	srv := s.auth.NewServer(grpc.UnknownServiceHandler(func(any, grpc.ServerStream) error {
		return refusal.NotJoined.Errorf(noderpc.WaitingToJoin)
	}))
	return s.serveTemporarily(srv)
}

// limited applies a connection limit to a port that only clients use.
func (s *Server) limited(ln net.Listener, limit int) net.Listener {
	return connlimit.Listen(ln, connlimit.Config{Limit: limit, Logger: s.cfg.Logger})
}

// limitedGRPC applies the connection limit to the gRPC port, where other nodes may exceed it.
func (s *Server) limitedGRPC(ln net.Listener) *connlimit.Listener {
	return connlimit.Listen(ln, connlimit.Config{
		Limit: s.connections, NodesOnly: auth.NodesOnly, Logger: s.cfg.Logger,
	})
}
