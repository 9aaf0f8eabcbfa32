package nodecmd

import (
	"runtime"
	"testing"
)

func TestANodeHasTwoProcsUnlessGOMAXPROCSIsSet(t *testing.T) {
	defer runtime.GOMAXPROCS(runtime.GOMAXPROCS(0))
	for _, c := range []struct {
		env         string
		procs, want int
	}{{"", 1, 2}, {"", 4, 4}, {"1", 1, 1}} {
		t.Setenv("GOMAXPROCS", c.env)
		runtime.GOMAXPROCS(c.procs)
		overlapSyncs()
		if got := runtime.GOMAXPROCS(0); got != c.want {
			t.Errorf("%+v: got %d", c, got)
		}
	}
}
