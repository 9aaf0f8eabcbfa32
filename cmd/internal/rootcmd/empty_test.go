package rootcmd

import (
	"slices"
	"strings"
	"testing"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/flotilla-kv/flotilla/cmd/internal/cli"
)

// dryRun parses a command line as the binary does, without running the command.
func dryRun(t *testing.T, args ...string) (code int, errOut string) {
	var out strings.Builder
	a := &cli.App{Stdout: &out, Stderr: &out}
	root := Command(a)
	cmd, _, err := root.Find(args)
	if err != nil {
		t.Fatal(err)
	}
	cmd.Args, cmd.RunE = cobra.ArbitraryArgs, func(*cobra.Command, []string) error { return nil }
	return a.Execute(t.Context(), root, args), out.String()
}

// An unset shell variable must not select the default of any flag.
func TestEveryCommandRefusesEmptyFlags(t *testing.T) {
	t.Parallel()
	harmless := []string{"backup-key", "if-value", "reason"}
	var visit func(cmd *cobra.Command)
	visit = func(cmd *cobra.Command) {
		if cmd.Hidden {
			return
		}
		path := strings.Fields(cmd.CommandPath())[1:]
		cmd.LocalFlags().VisitAll(func(f *pflag.Flag) {
			if f.NoOptDefVal != "" {
				return
			}
			code, errOut := dryRun(t, append(path, "--"+f.Name, "")...)
			if (code == cli.ExitOK) != slices.Contains(harmless, f.Name) {
				t.Errorf("%s --%s: exit %d: %s", path, f.Name, code, errOut)
			}
		})
		for _, sub := range cmd.Commands() {
			visit(sub)
		}
	}
	visit(Command(&cli.App{}))
}

func TestEmptyWordsAreRefusedUnlessTheyAreData(t *testing.T) {
	t.Parallel()
	for line, want := range map[string]string{
		"kv|del|--start|log/|--end=":              "--to-end",
		"del|--start||--end|m":                    "--from-start",
		"kv|del|a|":                               "the key is empty",
		"kv|export|--prefix|a|--prefix|":          "--prefix is empty",
		"kv|scan|":                                "the prefix is empty",
		"kv|add|n|":                               "the delta is empty",
		"kv|put||-5":                              "the key is empty",
		"kv|import|":                              "the file is empty",
		"access|grant|ann|read|":                  "the prefix is empty",
		"etcd|compact|orders|":                    "the revision is empty",
		"backup|init|--recipient|a|--recipient|":  "--recipient is empty",
		"restore|--prefix|a|--as|--dry-run":       "--as has no value",
		"lock||--|true":                           "the name is empty",
		"restore|--prefix|a|--as=--dry-run":       "",
		"kv|put|k|":                               "",
		"kv|put|k|--|--ttl=":                      "",
		"kv|cas|k||--if-value|":                   "",
		"lock|name|--|echo||--wait=|--ttl|--wait": "",
	} {
		code, errOut := dryRun(t, strings.Split(line, "|")...)
		if (code == cli.ExitOK) != (want == "") || !strings.Contains(errOut, want) {
			t.Errorf("%s: exit %d: %s", line, code, errOut)
		}
	}
	s, _ := newShell(t)
	s.put("k", "v")
	s.want(cli.ExitUsage, "", "get", "k", "--at", "0")
}

func TestImportAcceptsScansWithVersionsOfEitherType(t *testing.T) {
	t.Parallel()
	s, _ := newShell(t)
	s.want(cli.ExitOK, `{"key":"a","value":"1","version":7,"version_string":"7","key_hex":"61"}
{"key":"b","value":"2","version":"8","key_hex":"62"}
`, "kv", "import")
	if out := s.want(cli.ExitOK, "", "scan"); out != "a\t1\nb\t2\n" {
		t.Errorf("imported %q", out)
	}
}

func TestAnEmptyVariableStopsNoBackup(t *testing.T) {
	s, _ := newShell(t)
	t.Setenv("FLOTILLA_BACKUP", "")
	s.want(cli.ExitUsage, "", "backup", "stop")
}
