package shellcmd

import (
	"context"
	"slices"
	"strconv"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/flotilla-kv/flotilla/cmd/internal/cli"
	"github.com/flotilla-kv/flotilla/cmd/internal/complete"
	"github.com/flotilla-kv/flotilla/cmd/internal/txnscript"
)

// complete returns the replacements for the last word of a line, and the text before that word.
func (s *shell) complete(ctx context.Context, line string) (head string, options []string) {
	words, ok := splitPartial(line)
	if !ok {
		return line, nil
	}
	last := words[len(words)-1]
	flag := last.Flag
	head, prefix := line[:last.Start+len(flag)], last.Text[len(flag):]
	var before []string
	if verb, rest := txnscript.CutVerb(words[:len(words)-1]); verb != "" {
		before = append(before, verb)
		for _, w := range rest {
			before = append(before, w.Text)
		}
	}
	if len(before) > 0 && before[0] == "help" {
		before = before[1:]
	}
	all := s.candidates(ctx, before, strings.TrimSuffix(flag, "="), prefix)
	// The editor inserts the common prefix of the options, so either all have quotes or none.
	quoted := line[len(head):] != prefix ||
		slices.ContainsFunc(all, func(c complete.Candidate) bool { return needsQuotes(c.Value) })
	for _, c := range all {
		option := c.Value
		if quoted {
			option = strconv.Quote(option)
		}
		if !c.Partial {
			option += " "
		} else if quoted {
			option = option[:len(option)-1]
		}
		options = append(options, option)
	}
	return head, options
}

// splitPartial splits a line whose last word may be empty or lack its closing quote.
func splitPartial(line string) (words []txnscript.Word, ok bool) {
	for _, closing := range []string{"", `"`, `'`} {
		words, err := txnscript.Words(line + closing)
		if err != nil {
			continue
		}
		if closing == "" && (line == "" || strings.TrimRight(line, " \t") != line) {
			return append(words, txnscript.Word{Start: len(line)}), true
		}
		return words, true
	}
	return nil, false
}

// candidates completes prefix, which follows the given words. flag is set for --flag=prefix.
func (s *shell) candidates(
	ctx context.Context, before []string, flag, prefix string,
) (all []complete.Candidate) {
	a := s.session.NewApp(true)
	cmd, rest, err := s.tree(a).Find(before)
	if err != nil {
		return nil
	}
	onlyArguments := slices.Contains(rest, "--")
	r := complete.Request{Cmd: cmd, Prefix: prefix}
	if n := len(rest); flag != "" {
		if r.Flag = cmd.Flag(flag[2:]); r.Flag == nil {
			return nil
		}
	} else if n > 0 && !onlyArguments {
		if r.Flag = cli.FlagAwaitingValue(cmd, rest[n-1]); r.Flag != nil {
			rest = rest[:n-1]
		}
	}
	if cmd.ParseFlags(rest) != nil {
		return nil
	}
	r.Args = cmd.Flags().Args()
	switch {
	case r.Flag != nil:
		return complete.Values(ctx, a, r)
	case strings.HasPrefix(prefix, "-") && !onlyArguments:
		return flagNames(cmd, prefix)
	case cmd.HasSubCommands():
		for _, sub := range cmd.Commands() {
			if len(r.Args) == 0 && !sub.Hidden && strings.HasPrefix(sub.Name(), prefix) {
				all = append(all, complete.Candidate{Value: sub.Name()})
			}
		}
		return all
	}
	// A key such as --all would be taken for a flag.
	return slices.DeleteFunc(complete.Values(ctx, a, r), func(c complete.Candidate) bool {
		return strings.HasPrefix(c.Value, "-") && !onlyArguments
	})
}

func flagNames(cmd *cobra.Command, prefix string) (all []complete.Candidate) {
	cmd.InitDefaultHelpFlag()
	cmd.Flags().VisitAll(func(f *pflag.Flag) {
		if !f.Hidden && strings.HasPrefix("--"+f.Name, prefix) {
			all = append(all, complete.Candidate{Value: "--" + f.Name})
		}
	})
	return all
}

// needsQuotes reports whether a word would not be read back, or displayed, as itself.
func needsQuotes(word string) bool {
	return strings.ContainsAny(word, " '#;") || strconv.Quote(word) != `"`+word+`"`
}
