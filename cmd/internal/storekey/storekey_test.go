package storekey

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/spf13/pflag"

	"github.com/flotilla-kv/flotilla/server/repair"
	"github.com/flotilla-kv/flotilla/store"
	"github.com/flotilla-kv/flotilla/store/encfs"
)

func generate(args ...string) error {
	cmd := GenerateCommand()
	cmd.SetArgs(args)
	cmd.SetErr(io.Discard)
	cmd.SilenceUsage = true
	return cmd.Execute()
}

func TestWhereKeysComeFrom(t *testing.T) {
	dir := t.TempDir()
	t.Chdir(dir)
	for _, path := range []string{"my key", "data/key"} {
		if err := generate(path); err != nil {
			t.Fatal(err)
		}
	}
	text, _ := os.ReadFile("my key")
	want, _ := encfs.ParseKeys(text)
	secret := strings.Split(string(text), "\n")[1]
	if err := generate("my key"); !strings.Contains(fmt.Sprint(err), "exists") {
		t.Errorf("a second key in the same file: %v", err)
	}
	if info, _ := os.Stat("my key"); info.Mode().Perm() != 0o600 {
		t.Errorf("the key has mode %v", info.Mode())
	}
	_ = os.WriteFile("short", []byte(secret[:40]), 0o600)
	_ = os.WriteFile("exposed", text, 0o600)
	_ = os.Chmod("exposed", 0o644)
	_ = os.Symlink("data/key", "link")
	for _, c := range [][2]string{
		{"--store-key=my key", ""},
		{"--store-key-command=cat 'my key'", ""},
		{"--store-key=", "is empty"},
		{"--store-key-command=", "is empty"},
		{"--store-key=absent", "no such file"},
		{"--store-key=" + secret, "not the key itself"},
		{"--store-key-command=" + secret, "not the key itself"},
		{"--store-key=" + secret + "," + secret, "no such file"},
		{"--store-key-command=" + secret + " " + secret, "cannot be run"},
		{`--store-key-command=sh -c 'cat "my key" >&2; exit 3'`, "exit status 3"},
		{fmt.Sprintf(`--store-key-command=sh -c 'echo %0170d %s >&2; exit 3'`, 0, secret), "exit status 3"},
		{"--store-key=" + secret[:20] + "-_" + secret[22:] + ",x", "no such file"},
		{"--store-key=/run/credentials/a-rather-long-name-of-a-unit/key", "/a-rather-long-name-of-a-unit/key"},
		{"--store-key=short", "line 1 is not a key"},
		{"--store-key=exposed", "chmod o="},
		{"--store-key=/dev/zero", "too large"},
		{"--store-key=link", "inside the data directory"},
		{"--store-key=" + filepath.Join(dir, "data/key"), "inside the data directory"},
		{"--store-key-command=cat short", "line 1 is not a key"},
		{"--store-key-command=cat 'my key' absent", "exit status 1"},
		{"--store-key-command=yes", "printed more than"},
		{"--store-key-command=true", "has no key"},
	} {
		fs := pflag.NewFlagSet("", pflag.PanicOnError)
		Register(fs)
		_ = fs.Parse(c[:1])
		keys, err := Load(t.Context(), fs, "data", slog.New(slog.DiscardHandler))
		if c[1] == "" && (err != nil || keys.ID() != want.ID()) ||
			c[1] != "" && !strings.Contains(fmt.Sprint(err), c[1]) ||
			strings.Contains(fmt.Sprint(err), secret[:20]) {
			t.Errorf("%s: got %v, %v", c[0], keys, err)
		}
	}
}

func TestAFailedCommandNamesTheKeyOfAnUnfinishedRepair(t *testing.T) {
	dir := t.TempDir()
	record, _ := json.Marshal(repair.Record{
		Stage: "moved", Members: repair.Members{Cluster: 1}, StoreKeyID: "0123456789abcdef",
	})
	if err := os.WriteFile(filepath.Join(dir, store.RepairFile), record, 0o600); err != nil {
		t.Fatal(err)
	}
	fs := pflag.NewFlagSet("", pflag.PanicOnError)
	Register(fs)
	_ = fs.Parse([]string{"--store-key-command=false"})
	_, err := Load(t.Context(), fs, dir, slog.New(slog.DiscardHandler))
	if !strings.HasSuffix(fmt.Sprint(err), "store key 0123456789abcdef") {
		t.Errorf("got %v", err)
	}
}

func TestAHexadecimalKeyInAPathIsRedacted(t *testing.T) {
	t.Parallel()
	if got := Redact("secret/key-" + strings.Repeat("3f", 32)); got != "secret/key-[redacted]" {
		t.Error(got)
	}
}

func TestWaitingForAPipeCanBeInterrupted(t *testing.T) {
	t.Parallel()
	r, w, err := os.Pipe()
	if err != nil {
		t.Fatal(err)
	}
	defer r.Close()
	defer w.Close()
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	_, err = fromFile(ctx, fmt.Sprint("/dev/fd/", r.Fd()), "data")
	if !strings.Contains(fmt.Sprint(err), "stopped") {
		t.Error(err)
	}
}
