package server

import (
	"context"
	"fmt"
	"log/slog"
	"net/http"
	"sync"
	"sync/atomic"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promhttp"
	"google.golang.org/grpc"

	"github.com/flotilla-kv/flotilla/internal/refusal"
	"github.com/flotilla-kv/flotilla/proto/repairpb"
	"github.com/flotilla-kv/flotilla/server/internal/alarm"
	"github.com/flotilla-kv/flotilla/server/internal/connlimit"
	"github.com/flotilla-kv/flotilla/server/metrics"
	"github.com/flotilla-kv/flotilla/server/repair"
)

// awaitRepair runs a repair on a Server that has no store. Meanwhile the ports tell every caller
// why the node is waiting, and a liveness check passes, so that no supervisor restarts the node.
func (s *Server) awaitRepair(
	ctx context.Context, attempt *repair.Attempt, cause string, canServe bool,
) error {
	for _, p := range s.etcdPorts {
		_ = p.ln.Close() // a refused connection sends etcd clients to another node at once
	}
	self := attempt.Members()
	var problem atomic.Pointer[string]
	describe := func(reason string) {
		text := repair.Problem(cause, reason)
		s.alarms.Raise(repairAlarm, alarm.Alarm{Text: text, Severity: alarm.Problem})
		problem.Store(new(fmt.Sprintf("%v %s", self.Node, text)))
	}
	describe("asking the placement driver")

	srv := s.auth.NewServer(grpc.UnknownServiceHandler(func(any, grpc.ServerStream) error {
		return refusal.NoStore.Errorf("%s", *problem.Load())
	}))
	repairpb.RegisterRepairServer(srv, repair.Waiting{Self: self})
	stop, err := s.serveTemporarily(srv)
	if err != nil {
		return fmt.Errorf("%w: %w", repair.ErrRefused, err)
	}
	defer stop()

	web := &http.Server{
		Handler: s.waitingMux(&problem), ReadHeaderTimeout: httpHeaderTimeout,
		IdleTimeout: httpIdleTimeout,
		ErrorLog:    slog.NewLogLogger(s.cfg.Logger.Handler(), slog.LevelDebug),
	}
	var serving sync.WaitGroup
	serving.Go(func() { // returns on Close
		_ = web.Serve(s.auth.HTTPListener(s.limited(s.httpLn, connlimit.MaxHTTP)))
	})
	defer serving.Wait()
	defer web.Close()

	return attempt.Run(ctx, canServe, func(reason string) {
		describe(reason)
		s.notice.print("waiting: " + *problem.Load())
	})
}

func (s *Server) waitingMux(problem *atomic.Pointer[string]) http.Handler {
	reg := prometheus.NewRegistry()
	reg.MustRegister(metrics.Collector(s.emitProcess))
	mux := http.NewServeMux()
	mux.Handle("GET /metrics", promhttp.HandlerFor(reg, promhttp.HandlerOpts{}))
	mux.HandleFunc("GET /healthz", func(w http.ResponseWriter, _ *http.Request) {
		fmt.Fprintln(w, "ok")
	})
	mux.HandleFunc("GET /readyz", func(w http.ResponseWriter, _ *http.Request) {
		http.Error(w, "waiting: "+*problem.Load(), http.StatusServiceUnavailable)
	})
	return s.guardHTTP(mux)
}
