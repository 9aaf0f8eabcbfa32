package console

import (
	"net/http"

	"github.com/flotilla-kv/flotilla/internal/health"
)

func (s *Server) addOverview() {
	s.AddPage(Page{Name: "overview", Title: "Overview", Module: "/assets/overview.js"})
	s.Handle("GET /api/status", func(r *http.Request) (any, error) {
		return health.Fetch(r.Context(), s.cfg.Client, false)
	})
}
