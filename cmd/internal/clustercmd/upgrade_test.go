package clustercmd

import (
	"strings"
	"testing"

	"github.com/flotilla-kv/flotilla/ops/health"
)

func TestARollbackIsOfferedOnlyToAnotherRelease(t *testing.T) {
	t.Parallel()
	for _, c := range []struct {
		other health.Node
		want  string
	}{
		{health.Node{Version: "v0.6.0"}, "can go back to release 0.5.0"},
		{health.Node{Version: "v0.5.0"}, "cannot go back"},
		{health.Node{}, "cannot go back"}, // it has not reported yet
	} {
		got := rollbackText([]health.Node{{Version: "v0.5.0"}, c.other}, "v0.5.0", 11)
		if !strings.Contains(got, c.want) {
			t.Errorf("with a node of release %q: %s", c.other.Version, got)
		}
	}
}
