package console

import (
	"testing"

	"github.com/flotilla-kv/flotilla/internal/finding"
	"github.com/flotilla-kv/flotilla/ops/observe"
)

func TestEveryVisibleShareOfErrorsHasOneWarning(t *testing.T) {
	fromTop := []finding.Finding{finding.New(finding.Errors, "from top")}
	for _, c := range []struct {
		requests, errors float64
		findings         []finding.Finding
		want             string
	}{
		{0, 0, nil, ""},
		{10000, 40, nil, ""},
		{10000, 50, nil, "1% of requests fail"},
		{10000, 400, nil, "4% of requests fail"},
		{0.5, 0.5, nil, "100% of requests fail"},
		{100, 73, fromTop, "from top"},
	} {
		top := &observe.Top{Findings: c.findings}
		top.Total.Requests, top.Total.Errors = c.requests, c.errors
		warnOfErrors(top)
		got := ""
		for _, f := range top.Findings {
			got += f.Text
		}
		if got != c.want {
			t.Errorf("%v errors in %v requests: got %q, want %q", c.errors, c.requests, got, c.want)
		}
	}
}
