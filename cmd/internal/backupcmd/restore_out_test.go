package backupcmd

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/flotilla-kv/flotilla/cmd/internal/kvfile"
	"github.com/flotilla-kv/flotilla/internal/rows"
)

func TestOnlyACompleteRestoreWritesAFileThatImports(t *testing.T) {
	t.Parallel()
	o, path := newOfflineBackup(t), filepath.Join(t.TempDir(), "out")
	_, err := o.backup.WriteLog(t.Context(), 1, o.after(60), o.after(90),
		rows.FromSlice([]rows.Row{{Key: []byte(" user/8"), Timestamp: o.after(70)}}))
	o.check(err)
	imports := func(options kvfile.Options) bool {
		f, err := os.Open(path)
		o.check(err)
		defer f.Close()
		r, err := kvfile.Open(t.Context(), f, &options)
		if err == nil {
			_, err = r.Next()
			o.check(r.Close())
		}
		return err == nil
	}
	if o.expect(0, "restore --prefix user/ --out "+path); !imports(kvfile.Options{}) {
		t.Error("the complete file is refused")
	}
	o.check(os.Truncate(filepath.Join(o.dir, o.log.String()), 10))
	o.expect(1, "restore --prefix user/ --salvage --out "+path, "INCOMPLETE", "--no-verify")
	if imports(kvfile.Options{}) || !imports(kvfile.Options{NoVerify: true}) {
		t.Error("the incomplete file must import only with --no-verify")
	}
}
