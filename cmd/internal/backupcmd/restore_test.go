package backupcmd

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/spf13/cobra"

	"github.com/flotilla-kv/flotilla/backup/restore"
	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/cmd/internal/cli"
)

// The backup does not exist, so a command line that passes the checks fails with another error.
func TestRestoreRejectsBadFlagsFirst(t *testing.T) {
	t.Parallel()
	nowhere := filepath.Join(t.TempDir(), "nowhere")
	for line, want := range map[string]string{
		"--prefix=":                            "--prefix is empty",
		"--keyspace=":                          "--keyspace is empty",
		"--prefix a --as=":                     "--as is empty",
		"--out=":                               "--out is empty",
		"--at=":                                "--at is empty",
		"--at 1777620600":                      "add a unit",
		"--prefix a --keyspace b":              "mutually exclusive",
		"--as b":                               "--prefix or --keyspace",
		"--keyspace a --as B":                  "invalid keyspace name",
		"--out f --replace":                    "--replace is for a restore into a cluster",
		"--out f --format csv":                 "tsv and jsonl",
		"--format tsv":                         "add --out",
		"--keyspace a --out f --format tsv":    "etcd snapshot",
		"--prefix a --skip-rules":              "for a full restore",
		"--prefix a --skip-backup-check":       "for a full restore",
		"--revision 5":                         "add --keyspace",
		"--keyspace a --revision 0":            "must be positive",
		"--hex --prefix xyz":                   "not valid hex",
		"--abandon --dry-run":                  "cannot be combined",
		"--temp-dir " + nowhere + " --replace": "not a directory",
	} {
		var stderr strings.Builder
		a, root := &cli.App{Stdout: &stderr, Stderr: &stderr}, &cobra.Command{SilenceUsage: true}
		a.Bind(root)
		root.AddCommand(RestoreCommand(a))
		code := a.Execute(t.Context(), root, append([]string{"restore", "--backup", nowhere}, strings.Fields(line)...))
		if code != cli.ExitUsage || !strings.Contains(stderr.String(), want) {
			t.Errorf("%s: exit code %d, want an error with %q:\n%s", line, code, want, &stderr)
		}
	}
}

func TestRestoreToAFileCannotOverwriteTheBackupOrItsKey(t *testing.T) {
	t.Parallel()
	for name, want := range map[string]string{
		"key":            "is the backup's key",
		"link to key":    "is the backup's key",
		"object":         "is inside the backup",
		"link to object": "is inside the backup",
		"other file":     "",
	} {
		o, elsewhere := newOfflineBackup(t), filepath.Join(t.TempDir(), "out")
		out := elsewhere
		switch strings.TrimPrefix(name, "link to ") {
		case "key":
			out = o.key
		case "object":
			out = filepath.Join(o.dir, "backup.json")
		default:
			o.check(os.WriteFile(out, []byte("an earlier export"), 0o600))
		}
		if strings.HasPrefix(name, "link") {
			o.check(os.Symlink(out, elsewhere))
			out = elsewhere
		}
		var stderr strings.Builder
		a, root := &cli.App{Stdout: &stderr, Stderr: &stderr}, &cobra.Command{SilenceUsage: true}
		a.Bind(root)
		root.AddCommand(RestoreCommand(a))
		args := []string{"restore", "--backup", o.dir, "--backup-key", o.key, "--out", out}
		wantCode := cli.ExitUsage
		if want == "" {
			wantCode = 0
		}
		code := a.Execute(t.Context(), root, args)
		if code != wantCode || !strings.Contains(stderr.String(), want) {
			t.Errorf("%s: exit code %d, want %q:\n%s", name, code, want, &stderr)
		}
		o.expect(0, "verify")
	}
}

func TestUndoCommandIsSafeInAShell(t *testing.T) {
	t.Parallel()
	for scope, want := range map[restore.Scope]string{
		{}:                           "",
		{Prefix: "a/", As: "old/a-"}: " --prefix old/a-",
		{Keyspace: "a", As: "b"}:     " --keyspace b",
		{Prefix: "$(a) \x1b"}:        " --hex --prefix 24286129201b",
	} {
		r := &restorer{o: restore.Options{Scope: scope}}
		cmd := &cobra.Command{}
		r.target.Register(cmd)
		err := cmd.ParseFlags([]string{
			"--backup=other", "--backup-key=/ann's $key", "--s3-endpoint=http://127.0.0.1:9", "--s3-region=eu",
		})
		if err != nil {
			t.Fatal(err)
		}
		want = "flotilla restore" + want + ` --replace --at 7 --backup 's3://b/a b'` +
			` --backup-key '/ann'\''s $key' --s3-endpoint http://127.0.0.1:9 --s3-region eu`
		if got := r.undoCommand(&restore.Result{Undo: 7, UndoTarget: "s3://b/a b"}); got != want {
			t.Errorf("%v: %s", scope, got)
		}
	}
}

func TestWarningsComeOnceBeforeTheFirstWrite(t *testing.T) {
	t.Parallel()
	var out strings.Builder
	r := &restorer{app: &cli.App{Stderr: &out}, bar: &progressBar{Progress: cli.NewProgress(&out)}}
	r.began(restore.Result{Warnings: []string{"early"}})
	if !strings.Contains(out.String(), "early") {
		t.Errorf("the output before the first write is %q", &out)
	}
	err := r.print(&restore.Result{Warnings: []string{"early", "late"}}, 0)
	if text := out.String(); err != nil || strings.Count(text, "early") != 1 || !strings.Contains(text, "late") {
		t.Errorf("the output is %q: %v", text, err)
	}
}

func TestProgressBarFitsItsTerminalAndClearsItself(t *testing.T) {
	t.Parallel()
	p := restore.Progress{Step: "restoring", Done: 1 << 20, Total: 4 << 20}
	const want = "restoring [======                  ]  25 % of 4.0 MiB, 30s left"
	if got := progressText(p, 10*time.Second, true); got != want {
		t.Errorf("the bar is %q, want %q", got, want)
	}
	var out strings.Builder
	bar := &progressBar{Progress: cli.NewProgress(&out)}
	bar.Width = 20
	bar.update(p)
	bar.Clear()
	if out.String() != "\r\x1b[K"+want[:19]+"\r\x1b[K" {
		t.Errorf("the terminal received %q", &out)
	}
}

func TestRestoredRecordsCannotControlATerminal(t *testing.T) {
	t.Parallel()
	row := forTerminal("tsv", client.KeyValue{Key: []byte("\x1b[31mred"), Value: []byte("\x1b]0;é\a")})
	if got := string(row.Key) + " " + string(row.Value); got != `\x1b[31mred \x1b]0;é\a` {
		t.Errorf("the record is shown as %q", got)
	}
}
