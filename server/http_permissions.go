package server

import (
	"fmt"
	"net/http"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promhttp"

	"github.com/flotilla-kv/flotilla/internal/access"
	"github.com/flotilla-kv/flotilla/server/metrics"
)

// metricsHandler serves the metrics that the caller may see.
func (s *Server) metricsHandler() http.HandlerFunc {
	process := metrics.ProcessCollectors()
	return func(w http.ResponseWriter, r *http.Request) {
		perms := s.auth.HTTPPermissions(r)
		reg := prometheus.NewRegistry()
		reg.MustRegister(process...)
		reg.MustRegister(metrics.Collector(func(e metrics.Emitter) { s.emitMetrics(e.For(perms)) }))
		promhttp.HandlerFor(reg, promhttp.HandlerOpts{}).ServeHTTP(w, r)
	}
}

// adminOnly protects profiles. The command line names keyspaces, and the others show every user's
// load.
func (s *Server) adminOnly(h http.HandlerFunc) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		if perms := s.auth.HTTPPermissions(r); perms.Global()&access.Admin == 0 {
			refuseHTTP(w, perms, "is not a cluster administrator: \"flotilla access ls\" shows your permissions")
			return
		}
		h(w, r)
	}
}

// refuseHTTP answers a caller who lacks a permission.
func refuseHTTP(w http.ResponseWriter, perms *access.Set, lack string) {
	switch {
	case perms.Unknown():
		http.Error(w, "the node has not loaded user permissions since it started: retry, or use the node's certificate", http.StatusServiceUnavailable)
	case perms.Name() == "":
		http.Error(w, "this page needs a permission: use HTTPS with a client certificate", http.StatusForbidden)
	default:
		http.Error(w, fmt.Sprintf("user %q %s", perms.Name(), lack), http.StatusForbidden)
	}
}
