package recovercmd

import (
	"strings"
	"testing"

	"github.com/spf13/cobra"

	"github.com/flotilla-kv/flotilla/cmd/internal/cli"
)

func TestBadInputToRecoverIsRefusedBeforeItConnects(t *testing.T) {
	t.Parallel()
	empty := t.TempDir()
	for line, want := range map[string]string{
		"":                                 "--gone is required",
		"--gone n2,two":                    "not a node ID",
		"--gone N2,2":                      "n2 is listed twice",
		"--abandon=":                       "--abandon is empty",
		"--abandon a --apply a":            "in place of --apply",
		"--gone n2 --apply=":               "--apply is empty",
		"--gone n2 --save " + empty + "/x": "is not a directory",
		"--gone n2 --backup-key= --backup " + empty: "pass --no-backup",
	} {
		var out strings.Builder
		a, root := &cli.App{Stdout: &out, Stderr: &out}, &cobra.Command{Use: "flotilla"}
		a.Bind(root)
		root.AddCommand(ClusterCommand(a))
		code := a.Execute(t.Context(), root, strings.Fields("--endpoints 127.0.0.1:1 recover "+line))
		if code == cli.ExitOK || !strings.Contains(out.String(), want) {
			t.Errorf("recover %s: exit code %d, and no %q in: %s", line, code, want, &out)
		}
	}
}
