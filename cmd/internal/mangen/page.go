package main

import (
	"fmt"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/flotilla-kv/flotilla/internal/version"
)

func pageName(cmd *cobra.Command) string { return strings.ReplaceAll(cmd.CommandPath(), " ", "-") }

func subcommands(cmd *cobra.Command) []*cobra.Command {
	return slices.DeleteFunc(slices.Clone(cmd.Commands()), func(c *cobra.Command) bool {
		return !c.IsAvailableCommand()
	})
}

// page returns a command's man page.
func page(cmd *cobra.Command) string {
	var b strings.Builder
	name := pageName(cmd)
	fmt.Fprintf(&b, ".TH %s 1 \"\" \"Flotilla %s\" \"Flotilla manual\"\n.nh\n.ad l\n",
		strings.ToUpper(name), version.Release)
	fmt.Fprintf(&b, ".SH NAME\n%s \\- %s\n", escape(name), escape(cmd.Short))
	arguments := strings.TrimPrefix(cmd.Use, cmd.Name())
	if cmd.HasAvailableSubCommands() {
		arguments = " COMMAND"
	}
	fmt.Fprintf(&b, ".SH SYNOPSIS\n\\fB%s\\fR [OPTIONS]%s\n", escape(cmd.CommandPath()), escape(arguments))
	b.WriteString(".SH DESCRIPTION\n")
	if cmd.Long == "" {
		b.WriteString(escape(cmd.Short) + ".\n")
	} else {
		writeText(&b, cmd.Long)
	}
	if subs := subcommands(cmd); len(subs) > 0 {
		b.WriteString(".SH COMMANDS\n")
		for _, sub := range subs {
			fmt.Fprintf(&b, ".TP\n\\fB%s\\fR\n%s.\nSee \\fB%s\\fR(1).\n",
				escape(sub.Name()), escape(sub.Short), escape(pageName(sub)))
		}
	}
	writeFlags(&b, "OPTIONS", cmd.LocalFlags())
	writeFlags(&b, "GLOBAL OPTIONS", cmd.InheritedFlags())
	if cmd.Example != "" {
		examples := strings.ReplaceAll("\n"+cmd.Example, "\n  ", "\n")[1:]
		fmt.Fprintf(&b, ".SH EXAMPLES\n.nf\n%s\n.fi\n", escape(examples))
	}
	var related []string
	for c := cmd.Parent(); c != nil; c = c.Parent() {
		related = append(related, pageName(c))
	}
	for _, binary := range []string{"flotilla", "flotilla-node", "flotilla-loadtest"} {
		if !cmd.HasParent() && binary != name {
			related = append(related, binary)
		}
	}
	fmt.Fprintf(&b, ".SH SEE ALSO\n\\fB%s\\fR(1)\n.PP\nThe manual in /usr/share/doc/flotilla.\n",
		strings.ReplaceAll(escape(strings.Join(related, ",")), ",", `\fR(1), \fB`))
	return b.String()
}

// writeText converts help text. Indented lines are preformatted, and all others are filled.
func writeText(b *strings.Builder, help string) {
	preformatted := false
	for line := range strings.SplitSeq(help, "\n") {
		if indented := strings.HasPrefix(line, "  "); indented && !preformatted {
			b.WriteString(".nf\n")
		} else if !indented && preformatted {
			b.WriteString(".fi\n")
		}
		if preformatted = strings.HasPrefix(line, "  "); line == "" {
			b.WriteString(".PP\n")
		} else {
			b.WriteString(escape(line) + "\n")
		}
	}
	if preformatted {
		b.WriteString(".fi\n")
	}
}

func writeFlags(b *strings.Builder, heading string, flags *pflag.FlagSet) {
	if flags.HasAvailableFlags() {
		b.WriteString(".SH " + heading + "\n")
	}
	flags.VisitAll(func(f *pflag.Flag) {
		if f.Hidden {
			return
		}
		name := "--" + f.Name
		if f.Shorthand != "" {
			name = "-" + f.Shorthand + ", " + name
		}
		kind, usage := pflag.UnquoteUsage(f)
		if !slices.Contains([]string{"", "0", "0s", "false", "[]"}, f.DefValue) {
			usage += " (default " + f.DefValue + ")"
		}
		if kind != "" {
			kind = ` \fI` + escape(kind) + `\fR`
		}
		fmt.Fprintf(b, ".TP\n\\fB%s\\fR%s\n%s\n", escape(name), kind, escape(usage))
	})
}

// escape quotes text for roff, so that commands can be copied from the formatted page.
func escape(text string) string {
	var b strings.Builder
	lineStart := true
	for _, r := range text {
		switch i := strings.IndexRune("\\-'`~^", r); {
		case i >= 0:
			b.WriteString([]string{`\e`, `\-`, `\(aq`, `\(ga`, `\(ti`, `\(ha`}[i])
		case r == '.' && lineStart:
			b.WriteString(`\&.`)
		case r > '~':
			fmt.Fprintf(&b, `\[u%04X]`, r)
		default:
			b.WriteRune(r)
		}
		lineStart = r == '\n'
	}
	return b.String()
}
