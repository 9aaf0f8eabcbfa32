package backupcmd

import (
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/spf13/cobra"

	"github.com/flotilla-kv/flotilla/backup/format"
	"github.com/flotilla-kv/flotilla/backup/format/agekey"
	"github.com/flotilla-kv/flotilla/backup/target"
	"github.com/flotilla-kv/flotilla/cmd/internal/cli"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/rows"
)

// offlineBackup is an encrypted backup in a directory, and runs commands on it.
type offlineBackup struct {
	t        *testing.T
	dir, key string
	start    hlc.Timestamp // of the base backup
	log      format.Object
	backup   *format.Backup
}

func newOfflineBackup(t *testing.T) *offlineBackup {
	t.Helper()
	o := &offlineBackup{t: t, dir: t.TempDir(), key: filepath.Join(t.TempDir(), "key")}
	o.start = hlc.New(time.Date(2026, 5, 1, 9, 30, 0, 5e8, time.Local).UnixMilli(), 0)
	key, err := agekey.Generate()
	o.check(err)
	o.check(key.Save(o.key))
	store, err := target.OpenDir(o.dir)
	o.check(err)
	ctx, user := t.Context(), []byte(" user/7")
	b, err := format.Init(ctx, store, format.Config{Cluster: 7, Key: key})
	o.check(err)
	o.backup = b
	parts, err := b.WriteParts(ctx, 1, format.AllKeys(), o.start,
		rows.FromSlice([]rows.Row{{Key: user, Value: []byte("Ada\x1b[2J"), Timestamp: o.start - 1}}))
	o.check(err)
	_, err = b.WriteBase(ctx, 1, parts)
	o.check(err)
	o.log, err = b.WriteLog(ctx, 1, o.start, o.after(60), rows.FromSlice([]rows.Row{
		{Key: user, Deleted: true, Timestamp: o.after(20)}, {Key: user, Timestamp: o.after(10)},
	}))
	o.check(err)
	return o
}

func (o *offlineBackup) after(seconds int64) hlc.Timestamp {
	return hlc.New(o.start.Wall()+seconds*1000, 0)
}

func (o *offlineBackup) check(err error) {
	o.t.Helper()
	if err != nil {
		o.t.Fatal(err)
	}
}

// expect runs a command, checks its exit code and that its output has all the texts, and
// returns its standard output. Flags in line override those that name the backup.
func (o *offlineBackup) expect(code int, line string, texts ...string) string {
	o.t.Helper()
	var stdout, stderr strings.Builder
	a := &cli.App{Stdout: &stdout, Stderr: &stderr}
	root := &cobra.Command{SilenceUsage: true, SilenceErrors: true}
	a.Bind(root)
	root.AddCommand(Command(a), RestoreCommand(a))
	words := strings.Fields(line)
	args := append([]string{"backup", words[0], "--backup", o.dir, "--backup-key", o.key}, words[1:]...)
	if words[0] == "restore" {
		args = args[1:]
	}
	got := a.Execute(o.t.Context(), root, args)
	output := stdout.String() + stderr.String()
	if got != code || strings.Contains(output, "\x1b") {
		o.t.Errorf("%s: exit code %d, want %d: %q", line, got, code, output)
	}
	for _, text := range texts {
		if !strings.Contains(output, text) {
			o.t.Errorf("%s: the output lacks %q:\n%s", line, text, output)
		}
	}
	return stdout.String()
}

func TestListAndHistory(t *testing.T) {
	t.Parallel()
	o := newOfflineBackup(t)
	// Both ends are rounded inward, so that they can be passed to --at.
	o.expect(0, "ls", "2026-05-01 09:30:01  2026-05-01 09:31:00  1 ", "never")
	var l listingJSON
	o.check(json.Unmarshal([]byte(o.expect(0, "ls -o json")), &l))
	if len(l.Intervals) != 1 || l.Intervals[0].From.Version != o.start || l.Intervals[0].Bytes != l.Bytes {
		t.Errorf("the listing is %+v", l)
	}
	want := fmt.Sprintf(`TIME                     VERSION             VALUE
2026-05-01 09:30:20.500  %d  (deleted)
2026-05-01 09:30:10.500  %d  ""
2026-05-01 09:30:00.499  %d  "Ada\x1b[2J"
`, o.after(20), o.after(10), o.start-1)
	if got := o.expect(0, "history user/7"); got != want {
		t.Errorf("the history is\n%swant\n%s", got, want)
	}
	for line, count := range map[string]int{"": 3, "--limit 1": 1, "--since 2026-05-01T09:30:05": 2} {
		got := o.expect(0, "history --hex 757365722f37 -o json "+line, `"deleted":true`)
		if strings.Count(got, "\n") != count {
			t.Errorf("with %q, the history is\n%s", line, got)
		}
	}
	o.expect(3, "history user/8", "no version")
	o.expect(3, "history user/7 --keyspace orders")
	o.expect(2, "history user/7 --keyspace Orders", "invalid keyspace name")
	o.expect(2, "history user/7 --since yesterday", "--since yesterday")

	o.check(os.Remove(filepath.Join(o.dir, o.log.String())))
	o.expect(0, "ls", fmt.Sprint("only --at ", uint64(o.start)))
}

func TestHistoryReportsAHoleInTheLog(t *testing.T) {
	t.Parallel()
	o := newOfflineBackup(t)
	_, err := o.backup.WriteLog(t.Context(), 1, o.after(60), o.after(90),
		rows.FromSlice([]rows.Row{{Key: []byte(" user/8"), Timestamp: o.after(70)}}))
	o.check(err)
	o.check(os.Remove(filepath.Join(o.dir, o.log.String())))
	o.expect(1, "history user/7", "Ada", "may be incomplete", "is missing")
	o.expect(1, "history user/8", "09:31:10", "may be incomplete")
	o.expect(1, "history user/9", "cannot tell", "is missing")
}

func TestVerifyNamesDamage(t *testing.T) {
	t.Parallel()
	o := newOfflineBackup(t)
	o.check(os.WriteFile(filepath.Join(o.dir, "notes\x1b[2J"), nil, 0o600))
	o.expect(0, "verify", "OK  checked 3 objects", `"notes\x1b[2J" is not part of the backup`)
	o.check(os.Truncate(filepath.Join(o.dir, o.log.String()), 10))
	o.expect(1, "verify", "PROBLEM", o.log.String())
	o.expect(1, "verify -o json", `"ok":false`, `"object":"`+o.log.String())

	o.check(os.Remove(filepath.Join(o.dir, format.ConfigName)))
	o.expect(1, "verify", "backup.json is missing", "--repair")
	o.expect(0, "init --repair", "cluster 0000000000000007")
	o.expect(0, "ls", "2026-05-01")
}

func TestBadLocationsAndKeys(t *testing.T) {
	t.Parallel()
	o, other := newOfflineBackup(t), newOfflineBackup(t)
	nowhere := filepath.Join(t.TempDir(), "nowhere")
	o.expect(1, "ls --backup-key "+other.key, "wrong backup key")
	o.expect(1, "ls --backup-key=", "is encrypted")
	o.expect(2, "ls --backup-key "+nowhere, "cannot read the backup key")
	o.expect(2, "ls --backup=", "--backup is empty")
	o.expect(1, "ls --backup "+nowhere, "no backup in")
	o.expect(2, "ls --backup gs://bucket", "unsupported")
	o.expect(2, "ls --s3-region here", "s3://bucket/prefix")
	// Each of these fails before it looks for a cluster.
	o.expect(2, "init --backup-key=", "--no-encryption")
	o.expect(2, "init --no-encryption", "conflicts")
	o.expect(2, "init --backup-key= --no-encryption --recipient age1x", "mutually exclusive")
	o.expect(2, "init --backup-key "+nowhere+" --recipient nonsense", "invalid recipient")
	o.expect(2, "init --backup-key "+nowhere+" --repair", "cannot read the backup key")
	o.expect(2, "init --backup "+nowhere+" --backup-key "+nowhere+"/key", "inside the backup")
	if _, err := os.Stat(nowhere); !errors.Is(err, os.ErrNotExist) {
		t.Errorf("a refused command created a file: %v", err)
	}
}
