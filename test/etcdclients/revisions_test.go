//go:build clients

package etcdclients

import (
	"crypto/sha256"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/flotilla-kv/flotilla/etcd/dbfile"
)

// restoredBase is added to all revisions to give them 16 digits, as after a restore: it is a time in
// microseconds.
const restoredBase = 1_799_572_500_000_000

// restoredRevision matches a revision above restoredBase, and captures its last digits.
var restoredRevision = regexp.MustCompile(`\b1799572500(\d{6})\b`)

// emptySnapshot returns the path of a snapshot without keys, whose revision is base+1.
func emptySnapshot(t *testing.T, base int64) string {
	t.Helper()
	path := filepath.Join(t.TempDir(), "snapshot")
	w, err := dbfile.Create(path, base+1)
	if err == nil {
		err = w.Close(nil)
	}
	if err != nil {
		t.Fatal(err)
	}
	return path
}

// startFlotillaAt starts a cluster whose default keyspace is empty and at revision base+1.
func startFlotillaAt(t *testing.T, base int64) *store {
	t.Helper()
	s := startFlotilla(t)
	if base != 0 {
		runFlotilla(t, "etcd", "import", "default", emptySnapshot(t, base), "--source-stopped")
	}
	return s
}

// etcdDataAt returns a data directory from which a new etcd cluster starts at revision base+1.
func etcdDataAt(t *testing.T, base int64) string {
	t.Helper()
	dir := t.TempDir()
	if base == 0 {
		return dir
	}
	snap := filepath.Join(dir, "member", "snap")
	data, err := os.ReadFile(emptySnapshot(t, base))
	if err == nil {
		err = os.MkdirAll(snap, 0o700)
	}
	if err == nil {
		err = os.WriteFile(filepath.Join(snap, "db"), data[:len(data)-sha256.Size], 0o600)
	}
	if err != nil {
		t.Fatal(err)
	}
	return dir
}

// compareAtBothRevisions calls compare for new stores, and for stores with 16-digit revisions. The
// client must add base to each revision that it names.
func compareAtBothRevisions(
	t *testing.T, known map[string]string, client func(t *testing.T, endpoint string, base int64) string,
) {
	t.Run("new", func(t *testing.T) {
		compare(t, 0, known, func(endpoint string) string { return client(t, endpoint, 0) })
	})
	t.Run("restored", func(t *testing.T) {
		compare(t, restoredBase, known, func(endpoint string) string {
			// Shorten the revisions, or they would be masked like IDs.
			text := restoredRevision.ReplaceAllString(client(t, endpoint, restoredBase), "base+$1")
			// The second revision is the first put, which every client reads back.
			if !strings.Contains(text, "base+000002") {
				t.Errorf("the client printed no exact revision above %d", restoredBase)
			}
			return text
		})
	})
}
