package nodecmd

import (
	"slices"
	"testing"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
)

// An unset shell variable must not drop a check, such as --cluster or --etcd-trusted-ca-file.
func TestEmptySettingsAreRefused(t *testing.T) {
	t.Parallel()
	dryRun := func(args ...string) error {
		root := command(args...)
		cmd, _, _ := root.Find(args)
		cmd.RunE = func(*cobra.Command, []string) error { return nil }
		root.SetArgs(args)
		return root.Execute()
	}
	startCommand().Flags().VisitAll(func(f *pflag.Flag) {
		harmless := slices.Contains([]string{"api", "etcd", "join-token"}, f.Name)
		if err := dryRun("start", "--"+f.Name+"="); (err == nil) != harmless {
			t.Errorf("--%s: %v", f.Name, err)
		}
		err := fromEnvironment(startCommand().Flags(), func(variable string) (string, bool) {
			return "", variable == envName(f.Name)
		})
		if (err == nil) != (harmless || f.Name == "certs") {
			t.Errorf("%s: %v", envName(f.Name), err)
		}
	})
	if err := dryRun("start", "--audit-log", "--auto-init"); !mentions(err, "has no value") {
		t.Errorf("a flag without a value: %v", err)
	}
	if err := dryRun("debug", "export", "--data", ""); !mentions(err, "--data is empty") {
		t.Errorf("a debug command: %v", err)
	}
}
