package console

import (
	"net/http"
	"time"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/ops"
	"github.com/flotilla-kv/flotilla/ops/clockstep"
)

// clockTimeout limits how long a page waits for the time before it uses the browser's clock.
const clockTimeout = time.Second

// readClock reports the cluster time, against which the pages measure ages and expiries. The
// console's own clock is no better than the browser's, because they usually share a machine.
func (s *Server) readClock(r *http.Request) (any, error) {
	c := s.cfg.Client
	clock, err := clockstep.Show(r.Context(), c, ops.Extend(c, clockTimeout))
	return map[string]int64{
		"now_millis":  client.Version(clock.GetNow()).Time().UnixMilli(),
		"skew_millis": clock.GetSkewMillis(),
	}, err
}
