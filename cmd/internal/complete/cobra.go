package complete

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"regexp"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/flotilla-kv/flotilla/cmd/internal/cli"
)

// Install prepares root for a command line that requests completions or a completion script. It
// does nothing for other command lines, because cobra never frees a flag's completion function.
func Install(root *cobra.Command, a *cli.App, args []string) {
	if slices.Contains(args, "completion") {
		root.InitDefaultCompletionCmd(args...)
		if fish, _, err := root.Find([]string{"completion", "fish"}); err == nil && fish.Name() == "fish" {
			fish.RunE = func(cmd *cobra.Command, _ []string) error {
				return WriteFish(cmd.OutOrStdout(), root, flagText(cmd, "no-descriptions") != "true")
			}
		}
	}
	if len(args) > 0 && strings.HasPrefix(args[0], cobra.ShellCompRequestCmd) {
		register(root, a)
	}
}

func register(cmd *cobra.Command, a *cli.App) {
	if cmd.ValidArgsFunction == nil {
		cmd.ValidArgsFunction = completionFunc(a, nil)
	}
	cmd.LocalFlags().VisitAll(func(f *pflag.Flag) {
		// This fails only if the flag already has a function, which then stays.
		_ = cmd.RegisterFlagCompletionFunc(f.Name, completionFunc(a, f))
	})
	for _, sub := range cmd.Commands() {
		register(sub, a)
	}
}

func completionFunc(a *cli.App, f *pflag.Flag) cobra.CompletionFunc {
	return func(
		cmd *cobra.Command, args []string, prefix string,
	) ([]string, cobra.ShellCompDirective) {
		r := Request{Cmd: cmd, Flag: f, Args: args, Prefix: prefix}
		switch {
		case r.kind() == kindDir:
			return nil, cobra.ShellCompDirectiveFilterDirs
		case r.WantsPath() || f == nil && len(args) > 0 && strings.Contains(cmd.Use, "COMMAND"):
			return nil, cobra.ShellCompDirectiveDefault
		}
		return forShell(Values(cmd.Context(), a, r), prefix)
	}
}

var (
	// plainPrefix matches the leading characters that are literal in bash, zsh and fish. A leading
	// dash is excluded because the word would be a flag.
	plainPrefix = regexp.MustCompile(`^[\pL\pN_./@+:,][\pL\pM\pN_./@+:,=%-]*`)
	// unsafeInDescription matches what a shell could expand in a description, or a terminal
	// interpret.
	unsafeInDescription = regexp.MustCompile(`[^\pL\pM\pN_./@+:,=%∞ -]`)
)

// maxDescription limits the length of a description, in characters.
const maxDescription = 60

// forShell formats candidates for cobra's scripts. The scripts do not quote reliably: bash inserts
// the common prefix of several candidates as it is. Anyone who can write a key could then place
// shell code on an administrator's command line, so a candidate ends before its first character
// that is not plain.
func forShell(all []Candidate, prefix string) (lines []string, d cobra.ShellCompDirective) {
	d = cobra.ShellCompDirectiveNoFileComp
	seen := map[string]bool{}
	for _, c := range all {
		line := plainPrefix.FindString(c.Value)
		cut := line != c.Value
		if cut && len(line) <= len(prefix) || seen[line] {
			continue
		}
		if seen[line] = true; cut || c.Partial {
			d |= cobra.ShellCompDirectiveNoSpace
		}
		if c.Description != "" {
			text := unsafeInDescription.ReplaceAllString(c.Description, "")
			line += fmt.Sprintf("\t%.*s", maxDescription, text)
		}
		lines = append(lines, line)
	}
	return lines, d
}

// WriteFish writes the completion script for fish. Cobra's script removes the quotes from the
// preceding words and then evaluates them, which would execute a quoted key such as 'a;reboot'.
// This version quotes them again.
func WriteFish(w io.Writer, root *cobra.Command, descriptions bool) error {
	const (
		unquoted = "    set -l args (commandline -opc)\n"
		requote  = "    set args $args[1] (string escape -- $args[2..-1])\n"
	)
	var script bytes.Buffer
	if err := root.GenFishCompletion(&script, descriptions); err != nil {
		return err
	}
	before, after, found := strings.Cut(script.String(), unquoted)
	if !found {
		return errors.New("cobra's fish script has changed: check that it does not evaluate unquoted words")
	}
	_, err := io.WriteString(w, before+unquoted+requote+after)
	return err
}
