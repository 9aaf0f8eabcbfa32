package clustercmd

import (
	"context"
	"fmt"
	"sync"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/cmd/internal/cli"
	"github.com/flotilla-kv/flotilla/internal/humanize"
	"github.com/flotilla-kv/flotilla/ops"
	"github.com/flotilla-kv/flotilla/ops/health"
	"github.com/flotilla-kv/flotilla/ops/observe"
)

// statusReport is the JSON form of status.
type statusReport struct {
	*health.Report
	Traffic *traffic `json:"traffic,omitempty"`
}

// traffic holds the rates and latencies of the nodes that answered.
type traffic struct {
	observe.Rates
	observe.Coverage
	WindowSeconds float64 `json:"window_seconds"`
}

// fetchStatus fetches the cluster's health and its traffic concurrently.
func fetchStatus(ctx context.Context, a *cli.App, c *client.Client) (s statusReport, err error) {
	limited, cancel := context.WithTimeout(ctx, ops.Extend(c, trafficTimeout))
	defer cancel()
	var observed health.Observed
	var wg sync.WaitGroup
	wg.Go(func() {
		if top, err := observe.New(c).Top(limited, observe.TopOptions{}); err == nil {
			s.Traffic = &traffic{top.Total, top.Coverage, top.WindowSeconds}
			observed = top.Observed()
		}
	})
	var users health.Access
	wg.Go(func() { users = health.FetchAccess(limited, c) })
	if s.Report, _, err = fetchReport(ctx, a, c, true); err != nil {
		cancel()
	}
	if wg.Wait(); err == nil && s.Traffic != nil {
		s.Report = s.With(observed)
	}
	if err == nil {
		s.AddAccess(users)
	}
	return s, err
}

// print prints a line for status, unless the cluster is idle.
func (t *traffic) print(a *cli.App) {
	if t == nil || t.Requests == 0 {
		return
	}
	failing := ""
	if t.Errors > 0 {
		failing = ", " + perSecond(t.Errors) + " failing"
	}
	fmt.Fprintf(a.Stdout, "requests  %s%s, latency p50 %s, p99 %s (flotilla top)\n",
		perSecond(t.Requests), failing, humanize.Duration(t.Latency.P50),
		humanize.Duration(t.Latency.P99))
}
