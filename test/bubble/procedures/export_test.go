package procedures

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/client/recipes"
	"github.com/flotilla-kv/flotilla/internal/version"
	"github.com/flotilla-kv/flotilla/server"
)

// teamWithALock returns a cluster in which a team's prefix has a plain key, a session's key and a
// held lock, and the flag with which that team's user runs commands.
func teamWithALock(w *world, v version.Cluster) (c cluster, team string) {
	c = w.cluster("a", 1, func(c *server.Config) { c.Newest = v })
	dir, ctx := filepath.Join(w.t.TempDir(), "ads"), w.t.Context()
	c.run("cert", "client", "--out", dir, "ads")
	c.run("access", "grant", "ads", "read,write", "ads/")
	c.run("kv", "put", "ads/banner", "x")
	session, err := c.Client().NewSession(ctx, time.Hour)
	w.must(err)
	_, err = session.Put(ctx, []byte("ads/online"), nil)
	w.must(err)
	_, err = recipes.NewMutex(c.Client(), []byte("ads/job")).Lock(ctx, session)
	w.must(err)
	time.Sleep(5 * time.Second) // the node loads the permissions
	return c, "--certs=" + dir
}

func TestATeamsExportAndImportLeaveSessionsAndLocksAlone(t *testing.T) {
	at(t, 0, func(w *world) {
		c, team := teamWithALock(w, version.RowMarks)
		out := c.run("kv", "export", "--prefix=ads/", team)
		if !strings.Contains(out, `"records":1,`) || !strings.Contains(out, "ads/banner") {
			t.Errorf("the export is:\n%s", out)
		}
		file, before := filepath.Join(w.t.TempDir(), "old.tsv"), c.run("kv", "get", "ads/job/line")
		w.must(os.WriteFile(file, []byte("ads/job/line\t1 2\n"), 0o600))
		for _, flag := range []string{team, "--bulk"} {
			p := c.start("kv", "import", file, flag)
			if p.Wait() == nil || !strings.Contains(p.Log(), "lock") || c.run("kv", "get", "ads/job/line") != before {
				t.Errorf("%s: the import of a lock's key printed:\n%s", flag, p.Log())
			}
		}
	})
}

func TestATeamsExportFailsWhileRowsHaveNoMarks(t *testing.T) {
	at(t, 0, func(w *world) {
		c, team := teamWithALock(w, version.RowMarks-1)
		p := c.start("kv", "export", "--prefix=ads/", team)
		if p.Wait() == nil || !strings.Contains(p.Log(), "upgrade finalize") {
			t.Errorf("the export printed:\n%s", p.Log())
		}
		out := c.run("kv", "export", "--prefix=ads/", "--session-keys", team)
		if !strings.Contains(out, "ads/online") || strings.Contains(out, "ads/job/line/") {
			t.Errorf("with --session-keys, the export is:\n%s", out)
		}
	})
}
