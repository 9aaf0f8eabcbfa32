package nodecmd

import (
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"testing"

	"github.com/flotilla-kv/flotilla/proto/kv"
)

func TestTheDataDirectoryIsPrivate(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 1)
	data, linked := c.nodes[0].args[2], filepath.Join(c.dir, "linked")
	for _, when := range []string{"a new directory", "an open directory with a linked journal"} {
		c.start(1)
		if r := c.do(put("k", "v", 1), 1); r.Code != kv.CodeOK {
			t.Fatalf("put: %v %s", r.Code, r.Message)
		}
		c.kill(1)
		err := filepath.Walk(c.dir, func(path string, info fs.FileInfo, err error) error {
			if err != nil || path == c.dir || info.Mode()&fs.ModeSymlink != 0 {
				return err
			}
			if info.Mode()&0o077 != 0 {
				t.Errorf("in %s, %s has mode %v", when, path, info.Mode())
			}
			return os.Chmod(path, info.Mode()|0o055)
		})
		if _, missing := os.Stat(linked); missing != nil {
			journal := filepath.Join(data, "journal")
			err = errors.Join(err, os.Rename(journal, linked), os.Symlink(linked, journal))
		}
		if err != nil {
			t.Fatal(err)
		}
	}
}
