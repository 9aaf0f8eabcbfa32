package cli

import (
	"slices"
	"strings"

	"github.com/spf13/cobra"
)

const (
	// maxEdits is the largest edit distance of a suggestion. Two swapped letters are two edits.
	maxEdits = 2
	// stemLetters is the number of leading letters that must match before a destructive command is
	// suggested.
	stemLetters = 4
)

// SuggestCommand returns the subcommand of group that an unknown word most likely means, or "". It
// prefers a command that starts with the word or lists it in SuggestFor, and then the fewest edits.
// A word in SuggestFor must have the same effect as its command: "append" does not mean "put".
func SuggestCommand(group *cobra.Command, word string) string {
	if len(word) < 2 || len(word) > maxNameBytes {
		return ""
	}
	word = strings.ToLower(word)
	for edits := range min(maxEdits+1, len(word)) {
		// The root has the kv commands too, but they are hidden, so cobra does not suggest them.
		for _, g := range []*cobra.Command{group, subcommand(group, "kv")} {
			if g == nil {
				continue
			}
			g.SuggestionsMinimumDistance = edits
			for _, name := range g.SuggestionsFor(word) {
				if !IsDestructive(name) || clearlyMeans(word, subcommand(g, name)) {
					return name
				}
			}
		}
	}
	return ""
}

// clearlyMeans reports whether word is a synonym for cmd, or starts with the stem of its name. A
// name of two letters has no stem.
func clearlyMeans(word string, cmd *cobra.Command) bool {
	stem := cmd.Name()[:min(len(cmd.Name()), stemLetters)]
	return slices.Contains(cmd.SuggestFor, word) || len(stem) > 2 && strings.HasPrefix(word, stem)
}

func subcommand(group *cobra.Command, name string) *cobra.Command {
	for _, c := range group.Commands() {
		if c.Name() == name {
			return c
		}
	}
	return nil
}

// Nearest returns the name that word most likely misspells or abbreviates, or "".
func Nearest(word string, names ...string) string {
	var group cobra.Command
	for _, name := range names {
		group.AddCommand(&cobra.Command{Use: name, Run: func(*cobra.Command, []string) {}})
	}
	return SuggestCommand(&group, word)
}

// IsDestructive reports whether a command removes data or nodes, which makes a wrong suggestion
// dangerous.
func IsDestructive(name string) bool {
	return slices.Contains([]string{
		"del", "decommission", "recover", "rm", "remove", "revoke", "end", "compact",
	}, name)
}
