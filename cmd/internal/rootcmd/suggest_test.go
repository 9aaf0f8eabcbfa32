package rootcmd

import (
	"strings"
	"testing"

	"github.com/spf13/cobra"

	"github.com/flotilla-kv/flotilla/cmd/internal/cli"
)

func TestDidYouMean(t *testing.T) {
	t.Parallel()
	s := &shell{t, "127.0.0.1:1"}
	for line, want := range map[string]string{
		"kv gett":              "get",
		"statsu":               "status",
		"gte hello":            "get",
		"ls":                   "scan",
		"set a b":              "put",
		"SET a b":              "put",
		"kv set a -5":          "put",
		"kv cat a":             "get",
		"kv list":              "scan",
		"delete a":             "del",
		"kv rm a":              "del",
		"kv dell a":            "del",
		"kv incr a":            "add",
		"nodes list":           "ls",
		"nodes remove n1":      "decommission",
		"nodes decomission n1": "decommission",
		"nodes decomimsion":    "decommission",
		"range ls":             "ranges",
		"range ls --bogus":     "ranges",
		"ranges settle r7":     "recover",
		"ranges contested":     "diverged",
	} {
		code, _, errOut := s.run("", strings.Fields(line)...)
		if code != cli.ExitUsage || !strings.Contains(errOut, `did you mean "`+want+`"?`) {
			t.Errorf("%q: exit %d, want %q: %s", line, code, want, errOut)
		}
	}
}

func TestUnrelatedWordsGetNoSuggestion(t *testing.T) {
	t.Parallel()
	s := &shell{t, "127.0.0.1:1"}
	for _, line := range []string{
		"kv append a b", "rename a b", "nodes stop n1", "session send", "kv x",
	} {
		code, _, errOut := s.run("", strings.Fields(line)...)
		if code != cli.ExitUsage || !strings.Contains(errOut, "unknown command") ||
			strings.Contains(errOut, "did you mean") {
			t.Errorf("%q: exit %d: %s", line, code, errOut)
		}
	}
}

func TestAnArgumentThatBeginsWithADashIsExplained(t *testing.T) {
	t.Parallel()
	s, _ := newShell(t)
	for _, value := range []string{"-x", "--x", "-----BEGIN"} {
		code, _, errOut := s.run("", "kv", "put", "balance", value)
		if code != cli.ExitUsage || !strings.Contains(errOut, "flotilla kv put -- KEY VALUE") {
			t.Errorf("%s: exit %d: %s", value, code, errOut)
		}
		s.want(cli.ExitOK, "", "kv", "put", "--", "balance", value)
	}
	if _, _, errOut := s.run("", "status", "--bogus"); strings.Contains(errOut, "put --") {
		t.Errorf("status takes no arguments: %s", errOut)
	}
}

func TestHelpHasNoTabs(t *testing.T) {
	t.Parallel()
	var visit func(cmd *cobra.Command)
	visit = func(cmd *cobra.Command) {
		if strings.Contains(cmd.Short+cmd.Long+cmd.Example, "\t") {
			t.Errorf("the help for %q contains source code indentation", cmd.CommandPath())
		}
		for _, c := range cmd.Commands() {
			visit(c)
		}
	}
	visit(Command(&cli.App{}))
}
