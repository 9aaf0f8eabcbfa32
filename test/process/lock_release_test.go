package process

import (
	"path/filepath"
	"strconv"
	"strings"
	"testing"

	"github.com/flotilla-kv/flotilla/test/testcluster"
)

func TestLocksAreSharedWithAReleasedCLI(t *testing.T) {
	long(t)
	released := filepath.Join(releasedPrograms(t, thirdRelease), "flotilla")
	c := startCluster(t, 1)
	current, endpoints := c.Binary("flotilla"), "--endpoints="+c.Nodes[0].Listen
	var last int64
	for i, pair := range [][2]string{{current, released}, {released, current}, {current, released}} {
		r := testcluster.Run(t, "", pair[0], endpoints, "lock", "job", "--", "sh", "-c",
			`echo $FLOTILLA_LOCK_TOKEN; "$0" "$1" lock job --no-wait -- true`, pair[1], endpoints)
		token, _ := strconv.ParseInt(strings.TrimSpace(r.Stdout), 10, 64)
		if r.Code != 4 || token <= last {
			t.Fatalf("holder %d, after token %d: %+v", i, last, r)
		}
		last = token
		if keys := c.Flotilla("scan", "job").Stdout; (keys == "") != (i == 0) {
			t.Errorf("holder %d left %q", i, keys)
		}
	}
}
