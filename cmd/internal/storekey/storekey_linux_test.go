package storekey

import (
	"context"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/spf13/pflag"
	"golang.org/x/sys/unix"
)

func load(ctx context.Context, log *slog.Logger, flag string) error {
	fs := pflag.NewFlagSet("", pflag.PanicOnError)
	Register(fs)
	_ = fs.Parse([]string{flag})
	_, err := Load(ctx, fs, "data", log)
	return err
}

func TestHoldingAKeyDisablesCoreDumps(t *testing.T) {
	path, log := filepath.Join(t.TempDir(), "key"), slog.New(slog.DiscardHandler)
	for _, hold := range []func() error{
		func() error { return generate(path) },
		func() error { return load(t.Context(), log, "--store-key="+path) },
		func() error { return load(t.Context(), log, "--store-key-command=cat "+path) },
	} {
		if err := unix.Prctl(unix.PR_SET_DUMPABLE, 1, 0, 0, 0); err != nil {
			t.Fatal(err)
		}
		if err := hold(); err != nil {
			t.Fatal(err)
		}
		if dumpable, err := unix.PrctlRetInt(unix.PR_GET_DUMPABLE, 0, 0, 0, 0); err != nil || dumpable != 0 {
			t.Errorf("the dumpable attribute is %d (%v)", dumpable, err)
		}
		var limit unix.Rlimit
		if err := unix.Getrlimit(unix.RLIMIT_CORE, &limit); err != nil || limit.Max != 0 {
			t.Errorf("the limit on core dumps is %+v (%v)", limit, err)
		}
	}
}

// cancelOnWrite ends a context with the first line that is logged.
type cancelOnWrite context.CancelCauseFunc

func (cancel cancelOnWrite) Write(line []byte) (int, error) {
	cancel(fmt.Errorf("%s", line))
	return len(line), nil
}

func TestASlowKeyIsLogged(t *testing.T) {
	t.Parallel()
	r, w, err := os.Pipe()
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _, _ = r.Close(), w.Close() })
	for flag, value := range map[string]string{
		"--store-key": fmt.Sprint("/dev/fd/", r.Fd()), "--store-key-command": "sleep 100",
	} {
		t.Run(flag, func(t *testing.T) {
			t.Parallel()
			ctx, cancel := context.WithCancelCause(t.Context())
			defer cancel(nil)
			err := load(ctx, slog.New(slog.NewTextHandler(cancelOnWrite(cancel), nil)), flag+"="+value)
			if line := fmt.Sprint(context.Cause(ctx)); !strings.Contains(line, flag) {
				t.Errorf("logged %q, and returned %v", line, err)
			}
		})
	}
}
