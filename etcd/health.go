package etcd

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"slices"
	"strings"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/flotilla-kv/flotilla/internal/access"
)

const healthTimeout = 2 * time.Second

// healthCheck is one of etcd's named checks under /livez or /readyz.
type healthCheck struct {
	name string
	run  func(*healthProbe) error
}

// healthProbe reads the keyspace's status for the checks of one request, at most once in each way.
type healthProbe struct {
	serializable, linearizable func() (*pb.StatusResponse, error)
}

func (s *Server) registerHealth(mux *http.ServeMux) {
	mux.HandleFunc("GET /health", s.health)
	// A failed liveness probe restarts the node. That cannot repair a keyspace, of which the node
	// may have no replica, and would interrupt all others. So a node that responds is live.
	s.registerChecks(mux, "/livez", []healthCheck{
		{"serializable_read", func(*healthProbe) error { return nil }},
	})
	s.registerChecks(mux, "/readyz", []healthCheck{
		{"data_corruption", func(p *healthProbe) error {
			// There is no CORRUPT alarm: a damaged replica stops serving instead.
			_, err := p.serializable()
			return err
		}},
		{"serializable_read", func(p *healthProbe) error {
			_, err := p.serializable()
			return err
		}},
		{"linearizable_read", func(p *healthProbe) error {
			_, err := p.linearizable()
			return err
		}},
		{"non_learner", func(p *healthProbe) error {
			now, err := p.serializable()
			if err == nil && now.IsLearner { // the keyspace follows a migration
				return rpctypes.ErrGRPCNotSupportedForLearner
			}
			return err
		}},
	})
}

// registerChecks serves all checks at root, except those that a request excludes, and each check at
// its own path.
func (s *Server) registerChecks(mux *http.ServeMux, root string, checks []healthCheck) {
	mux.HandleFunc("GET "+root, func(w http.ResponseWriter, r *http.Request) {
		excluded := r.URL.Query()["exclude"]
		s.runChecks(w, r, slices.DeleteFunc(slices.Clone(checks), func(c healthCheck) bool {
			return slices.Contains(excluded, c.name)
		}))
	})
	for i, c := range checks {
		mux.HandleFunc("GET "+root+"/"+c.name, func(w http.ResponseWriter, r *http.Request) {
			s.runChecks(w, r, checks[i:i+1])
		})
	}
}

func (s *Server) runChecks(w http.ResponseWriter, r *http.Request, checks []healthCheck) {
	ctx, cancel := context.WithTimeout(r.Context(), healthTimeout)
	defer cancel()
	once := func(ctx context.Context) func() (*pb.StatusResponse, error) {
		return sync.OnceValues(func() (*pb.StatusResponse, error) { return s.healthStatus(ctx, r) })
	}
	p := &healthProbe{serializable: once(withLocalRead(ctx, memberRead)), linearizable: once(ctx)}
	var report strings.Builder
	failed := false
	for _, c := range checks {
		if err := c.run(p); err != nil {
			failed = true
			fmt.Fprintf(&report, "[-]%s failed: %s\n", c.name, rpctypes.ErrorDesc(err))
		} else {
			fmt.Fprintf(&report, "[+]%s ok\n", c.name)
		}
	}
	if failed {
		http.Error(w, report.String(), http.StatusServiceUnavailable)
		return
	}
	if !r.URL.Query().Has("verbose") {
		report.Reset()
	}
	_, _ = io.WriteString(w, report.String()+"ok\n")
}

// healthStatus reads the status of the keyspace that an HTTP request selects.
func (s *Server) healthStatus(ctx context.Context, r *http.Request) (*pb.StatusResponse, error) {
	ctx, _, err := s.authorize(httpCallContext(ctx, r), r.URL.Path, access.Read)
	if err != nil {
		return nil, err
	}
	if r.URL.Query().Get("serializable") == "true" {
		ctx = withLocalRead(ctx, memberRead)
	}
	now := &pb.StatusResponse{}
	return now, s.query(ctx, &pb.StatusRequest{}, now, true)
}

// health reports whether the keyspace responds and has no alarms other than those the caller
// excludes.
func (s *Server) health(w http.ResponseWriter, r *http.Request) {
	ctx, cancel := context.WithTimeout(r.Context(), healthTimeout)
	defer cancel()
	state := map[string]string{"health": "true", "reason": ""}
	now, err := s.healthStatus(ctx, r)
	for _, a := range now.GetErrors() {
		if err == nil && !slices.Contains(r.URL.Query()["exclude"], a) {
			err = errors.New("ALARM " + a)
		}
	}
	if err != nil {
		state["health"], state["reason"] = "false", err.Error()
		w.WriteHeader(http.StatusServiceUnavailable)
	}
	writeJSON(w, state)
}
