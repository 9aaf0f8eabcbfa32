package repair

import (
	"errors"
	"fmt"
	"log/slog"
	"strings"
	"testing"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/cockroachdb/pebble/v2/vfs/errorfs"

	"github.com/flotilla-kv/flotilla/store"
	"github.com/flotilla-kv/flotilla/store/encfs"
)

// start does what a node does with its directory.
func start(disk vfs.FS, keys encfs.Keys) (*store.Store, error) {
	if _, err := Resume(store.Directory{FS: disk, Path: "data"}, keys); err != nil {
		return nil, err
	}
	return store.Open(store.Options{
		Dir: "data", FS: disk, Create: true, Simulated: true, Keys: keys, Logger: slog.New(slog.DiscardHandler),
	})
}

func TestAnInterruptedRepairResumesOnlyWithTheKey(t *testing.T) {
	t.Parallel()
	keys, err := encfs.ParseKeys(fmt.Appendf(nil, "%064x\n%064x", 1, 2))
	must(t, err)
	right, wrong := keys[:1], keys[1:]
	mem := vfs.NewCrashableMem()
	f := newFixture(t, mem)
	st, err := start(mem, right)
	must(t, err)
	must(t, st.Identity().Join(testCluster, 3))
	must(t, errors.Join(SaveMembers(f.cfg.Dir, st.Identity().Record(), []string{"peer:1"}), st.Close()))

	var crashes []*vfs.MemFS
	f.cfg.StoreKeyID = right.ID()
	f.cfg.Dir.FS = errorfs.Wrap(mem, errorfs.InjectorFunc(func(op errorfs.Op) error {
		if op.Kind == errorfs.OpRename { // the process is killed, so nothing is lost
			disk := vfs.NewMem()
			_, err := vfs.Clone(mem, disk, "data", "data")
			crashes = append(crashes, disk)
			return err
		}
		return nil
	}))
	must(t, f.run(false))
	for i, disk := range append(crashes, mem) {
		before := disk.String()
		for _, given := range []encfs.Keys{nil, wrong} {
			_, err := start(disk, given)
			if !errors.Is(err, store.ErrWrongKey) || !strings.Contains(err.Error(), right.ID()) ||
				disk.String() != before {
				t.Fatalf("crash %d, keys %v: %v; the directory was\n%s\nand is\n%s", i, given, err, before, disk)
			}
		}
		for _, given := range []encfs.Keys{right, {wrong[0], right[0]}, wrong} { // a rotation
			st, err := start(disk, given)
			must(t, err)
			must(t, st.Close())
		}
	}
}
