package process

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/flotilla-kv/flotilla/backup/format/agekey"
	"github.com/flotilla-kv/flotilla/backup/target/s3"
	"github.com/flotilla-kv/flotilla/backup/target/targettest"
	"github.com/flotilla-kv/flotilla/test/s3test"
)

func TestABackupBelongsToOneCluster(t *testing.T) {
	long(t)
	dir := t.TempDir()
	r, clone := startRestoreRig(t, dir, "root", "ann"), startRestoreRig(t, dir)
	r.ok("access grant ann read,write app/")
	r.expect(7, "backup init --user ann", "not a cluster administrator")
	if left, _ := os.ReadDir(dir); len(left) > 0 {
		t.Errorf("a refused init created %v", left)
	}
	escrow, err := agekey.Generate()
	r.check(err)
	escrowFile := filepath.Join(t.TempDir(), "escrow")
	r.check(escrow.Save(escrowFile))
	r.ok("backup init --recipient "+escrow.Recipient(), "Keep a copy", "encrypted for 2 keys")
	r.ok("backup init -o json", `"changed":false`)
	r.expect(1, "backup init --backup-key "+filepath.Join(dir, "new"), "already exists")
	if _, err := os.Stat(filepath.Join(dir, "new")); !errors.Is(err, os.ErrNotExist) {
		t.Errorf("a key was created for an existing backup: %v", err)
	}
	r.expect(1, "backup verify", "nothing can be restored")
	for _, line := range []string{"init", "run --once", "verify --cluster"} {
		clone.expect(1, "backup "+line, "another cluster")
	}

	r.ok("backup run --once --every 1h")
	r.put("app/k", "v")
	r.ok("backup run --once --every 1h")
	r.ok("backup history app/k --backup-key "+escrowFile, `"v"`)
	r.ok("backup verify --cluster")
	logs, err := filepath.Glob(filepath.Join(dir, "backup", "*", "log", "*"))
	r.check(err)
	newest := slices.Max(logs)
	r.check(os.Remove(newest))
	r.expect(1, "backup verify --cluster", "is missing", filepath.Base(newest)[:16])
}

// It is not parallel, because the S3 client reads its credentials from the environment.
func TestTheS3TargetWithARealServer(t *testing.T) {
	if testing.Short() {
		t.Skip("SKIPPED with -short: -process.long runs this test")
	}
	server, ctx := s3test.Start(t), t.Context()
	open := func(location string) *s3.Bucket {
		b, err := s3.Open(location, s3.Config{})
		if err != nil {
			t.Fatal(err)
		}
		return b
	}
	for _, variable := range server.Env() {
		name, value, _ := strings.Cut(variable, "=")
		t.Setenv(name, value)
	}
	// The names of its neighbor begin with the same letters.
	many := open(server.URL("prod-2"))
	if err := many.Put(ctx, "log/0000", make([]byte, 20<<20)); err != nil {
		t.Fatal(err)
	}
	targettest.Run(t, open(server.URL("prod")))

	const objects = 2100 // three pages
	for i := 1; i < objects; i++ {
		if err := os.WriteFile(filepath.Join(server.Dir, fmt.Sprintf("prod-2/log/%04d", i)), nil, 0o600); err != nil {
			t.Fatal(err)
		}
	}
	server.Restart()
	if got := targettest.Names(t, many, "log/", "log/0049"); len(got) != objects-50 {
		t.Errorf("the listing has %d names, want %d", len(got), objects-50)
	}
	if data, err := many.Get(ctx, "log/0000", 20<<20); err != nil || len(data) != 20<<20 {
		t.Errorf("got %d bytes: %v", len(data), err)
	}
	_, noBucket := open("s3://absent/prod").Get(ctx, "a", 1)
	t.Setenv("AWS_SECRET_ACCESS_KEY", "mistyped")
	_, badSecret := open(server.URL("prod")).Get(ctx, "a", 1)
	for remedy, err := range map[string]error{"create the bucket": noBucket, "credentials": badSecret} {
		if !strings.Contains(fmt.Sprint(err), remedy) {
			t.Errorf("the error lacks %q: %v", remedy, err)
		}
	}
}
