package etcdcmd

import (
	"io"
	"strings"
	"testing"

	"github.com/flotilla-kv/flotilla/cmd/internal/cli"
)

func TestMigrateRejectsBadFlags(t *testing.T) {
	t.Setenv(passwordVariable, "")
	for args, want := range map[string]string{
		"":                                      "--from is missing",
		"--from a":                              "host:port",
		"--from a:1 --history -1":               "negative",
		"--from a:1 --quiet-period 5s":          "without --cutover",
		"--from a:1 --from-user root":           passwordVariable,
		"--from a:1 --from-user root:secret":    passwordVariable,
		"--from a:1 --from-key k":               "together",
		"--from a:1 --from-cacert migrate.go":   "no certificate",
		"--from a:1 --from-cert c --from-key k": "--from-cert and --from-key: open c",
		"--from a:1 --abort --cutover":          "cannot be combined",
	} {
		cmd := migrateCommand(&cli.App{})
		cmd.SetArgs(strings.Fields("orders " + args))
		cmd.SetOut(io.Discard)
		cmd.SetErr(io.Discard)
		err := cmd.Execute()
		if err == nil || cli.ExitCode(err) != cli.ExitUsage || !strings.Contains(err.Error(), want) ||
			strings.Contains(err.Error(), "secret") {
			t.Errorf("%s: got %v, want a usage error with %q", args, err, want)
		}
	}
}
