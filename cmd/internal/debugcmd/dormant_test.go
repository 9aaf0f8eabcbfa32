package debugcmd

import (
	"errors"
	"log/slog"
	"path/filepath"
	"strings"
	"testing"

	"github.com/flotilla-kv/flotilla/internal/dormant"
	"github.com/flotilla-kv/flotilla/store"
)

func TestAMarkChangesNoOutput(t *testing.T) {
	t.Parallel()
	dir := dataDir(t, false)
	st, err := store.Open(store.Options{Dir: dir, Simulated: true, Logger: slog.New(slog.DiscardHandler)})
	must(t, err)
	r, err := st.State().Replica(2)
	must(t, err)
	mark := (&dormant.Contents{
		Header: dormant.Header{Term: 2, Leader: 3}, Descriptor: r.Descriptor, Stats: r.Applied.GetStats(),
	}).Encode()
	b := st.NewBatch()
	must(t, errors.Join(st.State().PutMark(b, 2, string(mark)), st.CommitNoSync(b), st.Sync()))
	b.Close()
	must(t, st.Close())

	plain := dataDir(t, false)
	for _, line := range []string{"ranges", "keys --range 2", "log r2"} {
		want, _ := debug(t, plain, strings.Fields(line)...)
		if got, err := debug(t, dir, strings.Fields(line)...); err != nil || got != want {
			t.Errorf("%s: got %v and %q, want %q", line, err, got, want)
		}
	}
	if out, err := debug(t, dir, "check"); err != nil || !strings.Contains(out, "1 replica") {
		t.Errorf("check: got %v and %q", err, out)
	}
	if out, err := debug(t, dir, "export", filepath.Join(t.TempDir(), "export")); err != nil {
		t.Errorf("export: got %v and %q", err, out)
	}
}
