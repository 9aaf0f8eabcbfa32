package server

import (
	"fmt"
	"math"
	"strings"
	"testing"

	"github.com/flotilla-kv/flotilla/proto/apipb"
)

func TestAPIProgressReportsTheLastChange(t *testing.T) {
	t.Parallel()
	r, c := apiNode(t)
	r.split(t, 3)
	watches, span := apipb.NewWatchKVClient(c.conn), prefixOf("k")
	progress := func(after, until, atLeast, lastChange uint64) uint64 {
		t.Helper()
		request := &apipb.ProgressRequest{Span: span, After: after, Until: until}
		got, err := watches.Progress(t.Context(), request)
		if err != nil || got.Version < atLeast || got.LastChange != lastChange {
			t.Fatalf("got %v, %v; want version %d or later, and last change %d",
				got, err, atLeast, lastChange)
		}
		return got.Version
	}
	_, start := c.get("k")
	elsewhere := c.write(putOf("z", ""))
	reached := progress(start, elsewhere, elsewhere, 0)
	progress(reached, start, reached, 0)

	c.write(putOf("k02", ""))
	last := c.write(putOf("k00", ""))
	elsewhere = c.write(putOf("z", ""))
	progress(reached, elsewhere, elsewhere, last)
	reached = progress(reached, 0, last, last)
	progress(reached, 0, reached, 0)

	future := &apipb.ProgressRequest{Span: span, After: start, Until: math.MaxInt64}
	for _, bad := range []*apipb.ProgressRequest{{Span: span}, future} {
		if got := codeOf(watches.Progress(t.Context(), bad)); got != apipb.Code_INVALID_ARGUMENT {
			t.Errorf("%v: got %v", bad, got)
		}
	}
	body := fmt.Sprintf(`{"span":{"prefix":"k"},"after":"%d"}`, start)
	got := c.expect(200, "POST", "/v1/progress?encoding=text", body).body
	if !strings.Contains(got, fmt.Sprintf(`"last_change":"%d"`, last)) {
		t.Errorf("the response is %s", got)
	}
	c.expect(410, "POST", "/v1/progress?encoding=text", body, "Flotilla-Cluster", "1")
	if _, open := r.n.api.Stats(); open != 0 {
		t.Errorf("%d watches remain", open)
	}
}
