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
		"gte hello":            "flotilla kv get",
		"ls":                   "flotilla kv scan",
		"set a b":              "flotilla kv put",
		"SET a b":              "flotilla kv put",
		"kv set a b":           "flotilla kv put",
		"kv write a b":         "flotilla kv put",
		"kv cat a":             "flotilla kv get",
		"kv ls":                "flotilla kv scan",
		"kv list":              "flotilla kv scan",
		"keys user/":           "flotilla kv scan",
		"delete a":             "flotilla kv del",
		"remove a":             "flotilla kv del",
		"kv rm a":              "flotilla kv del",
		"kv dell a":            "del",
		"delet a":              "flotilla kv del",
		"member list":          "flotilla nodes ls",
		"nodes list":           "flotilla nodes ls",
		"nodes remove n1":      "flotilla nodes decommission",
		"nodes decomission n1": "decommission",
		"range ls":             "flotilla ranges ls",
		"range ls --bogus":     "flotilla ranges ls",
		"kv incr a":            "flotilla kv add",
		"kv range a":           "flotilla kv scan",
		"roles":                "flotilla access ls",
		"snapshot save a.db":   "flotilla etcd",
		"kv create a b":        "flotilla kv cas",
		"kv set a -5":          "flotilla kv put",
		"settle r7":            "flotilla ranges recover",
		"contested":            "flotilla ranges diverged",
		"nodes decomimsion":    "decommission",
		"scatter":              "flotilla ranges scatter",
	} {
		code, _, errOut := s.run("", strings.Fields(line)...)
		if code != cli.ExitUsage || !strings.Contains(errOut, `did you mean "`+want+`"?`) {
			t.Errorf("%q: exit %d, want %q: %s", line, code, want, errOut)
		}
	}
}

func TestNoSuggestionHasAnotherEffect(t *testing.T) {
	t.Parallel()
	s := &shell{t, "127.0.0.1:1"}
	for _, line := range []string{
		"kv append a b", "kv expose a 5", "echo a",
		"rename a b", "reset", "report", "nodes stop n1", "session send", "placement resize",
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
