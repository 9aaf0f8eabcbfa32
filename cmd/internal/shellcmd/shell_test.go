package shellcmd

import (
	"bufio"
	"bytes"
	"cmp"
	"errors"
	"io"
	"strings"
	"testing"

	"github.com/spf13/cobra"

	"github.com/flotilla-kv/flotilla/client/clienttest"
	"github.com/flotilla-kv/flotilla/cmd/internal/cli"
	"github.com/flotilla-kv/flotilla/cmd/internal/kvcmd"
)

// Unlike a script, a terminal continues after an error.
func TestNothingOfAFailedTransactionOrBlockIsWritten(t *testing.T) {
	t.Parallel()
	scripts := []string{
		"begin work\nput a 1\ncommit", "START TRANSACTION;\nput a 1\ncommit", "begin '\nput a 1\ncommit",
		"if a is\nthen\nput a 1\nend", "if 'a\nthen\nif b absent\nthen\nend\nput a 1\nend",
		"if a absent\nthen\nput a 1\ncommit\nend", "if a = 5\nthen\nrollback\nelse\nput a 1\nend",
		"begn\nput a 1\ncommit", "beign\nput a 1\ncommit", "iff a = 5\nthen\nput a 1\nend",
	}
	for _, bad := range []string{
		"cas b 1", "put b", "put 'b", "pt b 1", "put b 1 --ttl x", "begin", "commit now", "del --prefix b",
		"add b x", "if b exists\nthen\nend", "if b = 5\nthen\nrollback\nend", "put b \xff", `"" b`,
	} {
		scripts = append(scripts, "begin\nput a 1\n"+bad+"\nput c 1\ncommit")
	}
	for _, script := range scripts {
		var out, messages bytes.Buffer
		s := openShell(t, clienttest.Start(t, 1).Endpoints()[0], &out, &messages)
		code := 0
		for line := range strings.SplitSeq(script, "\n") {
			code = s.execute(t.Context(), line)
		}
		s.execute(t.Context(), "put later 1")
		if s.execute(t.Context(), "scan"); code == cli.ExitOK || out.String() != "later\t1\n" {
			t.Errorf("%q ended with code %d and left %q:\n%s", script, code, &out, &messages)
		}
	}
}

func openShell(t *testing.T, endpoint string, out, messages io.Writer) *shell {
	newRoot := func(a *cli.App) *cobra.Command {
		root := cli.Group(&cobra.Command{Use: "flotilla", SilenceErrors: true, SilenceUsage: true})
		a.Bind(root)
		root.AddCommand(append(kvcmd.Shortcuts(a), kvcmd.KVCommand(a))...)
		return root
	}
	a := &cli.App{Stdout: out, Stderr: messages}
	flagErr := newRoot(a).ParseFlags([]string{"--endpoints", endpoint})
	session, err := cli.NewSession(a)
	if err = cmp.Or(flagErr, err); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = session.Close() })
	return &shell{app: a, session: session, newRoot: newRoot, interactive: true}
}

// The shell never retries, so an addition that read its counter would fail the first commit.
func TestAdditionsOfOpenTransactionsDoNotConflict(t *testing.T) {
	t.Parallel()
	var out, messages bytes.Buffer
	endpoint := clienttest.Start(t, 1).Endpoints()[0]
	first, second := openShell(t, endpoint, &out, &messages), openShell(t, endpoint, &out, &messages)
	run := func(s *shell, script string) {
		for line := range strings.SplitSeq(script, "\n") {
			if s.execute(t.Context(), line) != cli.ExitOK {
				t.Fatalf("%q failed:\n%s", line, &messages)
			}
		}
	}
	run(first, "begin\nget other\nadd n -3\nadd m --ttl 1h")
	run(second, "if other absent\nthen\nadd n -10\nadd m 5\nend")
	run(first, "commit\nscan")
	if want := "m\t6\nn\t-13\n"; out.String() != want {
		t.Errorf("printed %q, want %q", &out, want)
	}
}

func TestPastedTextIsNotTakenForKeys(t *testing.T) {
	t.Parallel()
	paste := func(text string) string { return "\x1b" + pasteStart + text + "\x1b" + pasteEnd }
	// In a result, ^I is the Tab key. A line that reads "bad" fails.
	for typed, want := range map[string]string{
		paste("\tput a '1\t\x1b[A\x7f␉'\rget\t") + "\t\r": "\tput a '1\t\x1b[A\x7f␉'\nget\t^I\n",
		"put\ta '1\t2'\r":                             "put\ta '1\t2'\n",
		"ge\tke\t\r":                                  "ge^Ike^I\n",
		paste("bad\rput a 1\rput b") + "get a\r":      "bad\nget a\n",
		paste(strings.Repeat("x", 3<<20)) + "get a\r": "too long\nget a\n",
	} {
		f, got := pasteFilter{in: bufio.NewReader(strings.NewReader(typed))}, ""
		for err := error(nil); !errors.Is(err, io.EOF); {
			var keys strings.Builder
			if err = f.copyLine(&keys); errors.Is(err, errLineTooLong) {
				got += "too long"
			}
			got += restoreControls(strings.ReplaceAll(keys.String(), "\t", "^I"))
			if keys.String() == "bad\n" && !f.discardPaste() {
				t.Error("the discarded lines are not reported")
			}
		}
		if got != want {
			t.Errorf("%.80q became %.80q, want %q", typed, got, want)
		}
	}
}
