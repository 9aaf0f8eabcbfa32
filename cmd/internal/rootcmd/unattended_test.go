//go:build unix

package rootcmd

import (
	"os"
	"os/exec"
	"strings"
	"syscall"
	"testing"

	"github.com/flotilla-kv/flotilla/cmd/internal/cli"
)

// Each command prints a usage error to a broken pipe, and then receives SIGHUP.
func TestServicesOutliveTheirLogReader(t *testing.T) {
	const variable = "TEST_SERVICE_COMMAND"
	if args := os.Getenv(variable); args != "" {
		code := Run(t.Context(), strings.Fields(args), os.Stdin, os.Stdout, os.Stderr)
		_ = syscall.Kill(os.Getpid(), syscall.SIGHUP)
		os.Exit(code)
	}
	t.Parallel()
	r, w, err := os.Pipe()
	if err != nil {
		t.Fatal(err)
	}
	defer w.Close()
	_ = r.Close()
	for _, args := range []string{"backup run", "standby run", "etcd migrate a", "console --port 99999"} {
		cmd := exec.Command(os.Args[0], "-test.run=^"+t.Name()+"$")
		cmd.Env, cmd.Stderr = []string{variable + "=" + args}, w
		if err := cmd.Run(); cmd.ProcessState.ExitCode() != cli.ExitUsage {
			t.Errorf("%s: %v", args, err)
		}
	}
}
