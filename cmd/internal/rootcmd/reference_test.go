package rootcmd

import (
	"fmt"
	"os"
	"slices"
	"strings"
	"testing"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/flotilla-kv/flotilla/cmd/internal/cli"
)

const referencePath = "../../../docs/reference/cli.md"

// referenceIntro uses apostrophes in place of backticks, which a raw string cannot contain.
const referenceIntro = `# Command-line reference

'flotilla' is the command-line client for a Flotilla cluster. Data goes to stdout and messages go to
stderr. Durations are written as '500ms', '90s', '1h30m', '7d' or '4w'.
The word 'kv' is optional: 'flotilla get hello' means 'flotilla kv get hello'. The language
for transaction scripts is described under [flotilla txn](#flotilla-txn).

This page is generated from the commands. To update it, run
'go test ./cmd/internal/rootcmd -run TestReference -update'.

## Global flags

%s
## Shared flags

The section of each command says which of these it has.

%s
## Environment variables

Each global flag has a variable, which the flag overrides: %s.

| Variable | Meaning |
|---|---|
| 'FLOTILLA_TOKEN' | token from 'flotilla access token'; used instead of a certificate unless '--certs' is given |
| 'NO_COLOR' | disables color in error messages, as does 'TERM=dumb' |

[Choose a cluster](../guide/cli.md#choose-a-cluster) lists the other sources of endpoints and
credentials, and their precedence.

## Exit codes

| Code | Meaning |
|---|---|
| %d | Success. |
| %d | Any error without a code of its own. |
| %d | Usage error: the command line, script or request is invalid. |
| %d | Not found: the key, range, node, session or keyspace does not exist. |
| %d | Conflict: a condition did not hold, or a concurrent change got there first. |
| %d | Unavailable: the cluster did not serve the request. |
| %d | Outcome unknown: the change may have been applied. Check before you repeat it. |
| %d | Permission denied. |
| %d | The cluster responds but is not healthy ('flotilla health' only). |

## Commands
`

func TestReferenceIsUpToDate(t *testing.T) {
	t.Parallel()
	root := Command(&cli.App{})
	var page strings.Builder
	var variables []string
	root.PersistentFlags().VisitAll(func(f *pflag.Flag) {
		variables = append(variables, "`FLOTILLA_"+strings.ToUpper(f.Name)+"`")
	})
	shared := sharedFlags(t, root)
	fmt.Fprintf(&page, strings.ReplaceAll(referenceIntro, "'", "`"),
		flagList(flagRows(root.PersistentFlags())), flagList(shared), strings.Join(variables, ", "),
		cli.ExitOK, cli.ExitError, cli.ExitUsage, cli.ExitNotFound, cli.ExitConflict,
		cli.ExitUnavailable, cli.ExitUnknown, cli.ExitDenied, cli.ExitUnhealthy)
	for _, group := range root.Groups() {
		fmt.Fprintf(&page, "\n| %s | |\n|---|---|\n", group.ID)
		for _, cmd := range root.Commands() {
			if cmd.IsAvailableCommand() && cmd.GroupID == group.ID {
				fmt.Fprintf(&page, "| [`%s`](#flotilla-%[1]s) | %s |\n", cmd.Name(), cmd.Short)
			}
		}
	}
	describeCommands(&page, root, "##", shared)
	if *update {
		if err := os.WriteFile(referencePath, []byte(page.String()), 0o644); err != nil {
			t.Fatal(err)
		}
	}
	if have, err := os.ReadFile(referencePath); err != nil || string(have) != page.String() {
		t.Errorf("%s is stale; run this test with -update (read error: %v)", referencePath, err)
	}
}

// describeCommands writes a section for each visible command below parent.
func describeCommands(page *strings.Builder, parent *cobra.Command, heading string, shared []flagRow) {
	for _, cmd := range parent.Commands() {
		if !cmd.IsAvailableCommand() {
			continue
		}
		fmt.Fprintf(page, "\n%s %s\n\n", heading, cmd.CommandPath())
		if cmd.Long == "" {
			fmt.Fprintf(page, "%s.\n", cmd.Short)
		} else {
			page.WriteString(markdown(ownHelp(cmd)))
		}
		if !cmd.HasSubCommands() && cmd.Use != cmd.Name() {
			fmt.Fprintf(page, "\nUsage: `%s %s`\n", parent.CommandPath(), cmd.Use)
		}
		describeFlags(page, flagRows(cmd.LocalNonPersistentFlags()), shared)
		if hasOwnExample(cmd) {
			page.WriteString("\n" + codeBlock("sh", cmd.Example))
		}
		describeCommands(page, cmd, heading+"#", shared)
	}
}

// ownHelp returns a command's help, without a copy of its parent's.
func ownHelp(cmd *cobra.Command) string {
	if own, found := strings.CutSuffix(cmd.Long, "\n\n"+cmd.Parent().Long); found {
		return own
	}
	return cmd.Long
}

// hasOwnExample reports whether a command has an example that its parent's section does not show.
func hasOwnExample(cmd *cobra.Command) bool {
	shown := []string{"", "  " + cmd.CommandPath()}
	if cmd.Parent().HasParent() {
		shown = append(shown, strings.Split(cmd.Parent().Example, "\n")...)
	}
	return slices.ContainsFunc(strings.Split(cmd.Example, "\n"), func(line string) bool {
		return !slices.Contains(shown, line)
	})
}

// markdown converts help text, in which indented paragraphs are preformatted.
func markdown(help string) string {
	var parts []string
	for p := range strings.SplitSeq(help, "\n\n") {
		if strings.HasPrefix(p, "  ") {
			parts = append(parts, codeBlock("text", p))
		} else {
			parts = append(parts, escapeMarkdown(p)+"\n")
		}
	}
	return strings.Join(parts, "\n")
}

func escapeMarkdown(text string) string {
	return strings.NewReplacer(`\`, `\\`, "|", `\|`, "<", `\<`, "*", `\*`).Replace(text)
}

func codeBlock(language, indented string) string {
	return "```" + language + strings.ReplaceAll("\n"+indented, "\n  ", "\n") + "\n```\n"
}

// flagRow is a flag's name, and its line on the page.
type flagRow struct{ name, text string }

func flagRows(flags *pflag.FlagSet) (rows []flagRow) {
	flags.VisitAll(func(f *pflag.Flag) {
		if f.Hidden {
			return
		}
		kind, usage := pflag.UnquoteUsage(f)
		name, usage := strings.TrimSpace("--"+f.Name+" "+kind), escapeMarkdown(usage)
		if f.Shorthand != "" {
			name = "-" + f.Shorthand + ", " + name
		}
		if !slices.Contains([]string{"", "0", "0s", "false", "[]"}, f.DefValue) {
			usage += " (default `" + f.DefValue + "`)"
		}
		rows = append(rows, flagRow{f.Name, fmt.Sprintf("- `%s`: %s\n", name, usage)})
	})
	return rows
}

func flagList(rows []flagRow) (list string) {
	for _, row := range rows {
		list += row.text
	}
	return list
}

// minShared is the number of commands that must have the same flag for the page to list it once.
const minShared = 3

// sharedFlags returns the flags that many commands have with the same help, sorted by name.
func sharedFlags(t *testing.T, root *cobra.Command) (shared []flagRow) {
	t.Helper()
	uses := map[flagRow]int{}
	for queue := slices.Clone(root.Commands()); len(queue) > 0; queue = queue[1:] {
		if !queue[0].IsAvailableCommand() {
			continue
		}
		queue = append(queue, queue[0].Commands()...)
		for _, row := range flagRows(queue[0].LocalNonPersistentFlags()) {
			if uses[row]++; uses[row] == minShared {
				shared = append(shared, row)
			}
		}
	}
	slices.SortFunc(shared, func(a, b flagRow) int { return strings.Compare(a.name, b.name) })
	for i := 1; i < len(shared); i++ {
		if shared[i].name == shared[i-1].name {
			t.Fatalf("--%s has two shared meanings, which the page cannot tell apart", shared[i].name)
		}
	}
	return shared
}

// describeFlags lists a command's own flags, and names its shared ones.
func describeFlags(page *strings.Builder, rows, shared []flagRow) {
	var own []flagRow
	var names []string
	for _, row := range rows {
		if slices.Contains(shared, row) {
			names = append(names, "`--"+row.name+"`")
		} else {
			own = append(own, row)
		}
	}
	if len(own) > 0 {
		page.WriteString("\n" + flagList(own))
	}
	if len(names) > 0 {
		fmt.Fprintf(page, "\n[Shared flags](#shared-flags): %s\n", strings.Join(names, ", "))
	}
}
