package rootcmd

import (
	"slices"
	"testing"

	"github.com/spf13/cobra"

	"github.com/flotilla-kv/flotilla/cmd/internal/cli"
)

// A destructive command must be suggested only for words that mean deletion. The test tries every
// two- and three-letter word, and every synonym of any other command.
func TestSuggestionsAreNeverUnexpectedlyDestructive(t *testing.T) {
	if testing.Short() {
		t.Skip("SKIPPED with -short: the race detector finds nothing on one goroutine")
	}
	t.Parallel()
	root := Command(&cli.App{})
	words := []string{"sett", "sel", "seal", "dec", "decr", "model", "dial", "deal", "tel", "sets"}
	const letters = "abcdefghijklmnopqrstuvwxyz"
	for _, a := range letters {
		for _, b := range letters {
			words = append(words, string([]rune{a, b}))
			for _, c := range letters {
				words = append(words, string([]rune{a, b, c}))
			}
		}
	}
	groups := []*cobra.Command{root}
	for _, c := range root.Commands() {
		if c.HasSubCommands() {
			groups = append(groups, c)
		}
	}
	deletions := []string{"del", "rm", "delete", "remove", "settle", "end"}
	for _, g := range groups {
		for _, c := range g.Commands() {
			if !cli.IsDestructive(c.Name()) {
				words = append(words, c.SuggestFor...)
			}
		}
	}
	for _, g := range groups {
		for _, w := range words {
			intended := cli.SuggestCommand(g, w)
			if cli.IsDestructive(intended) && !slices.Contains(deletions, w) {
				t.Errorf("%s %s: did you mean %q?", g.CommandPath(), w, intended)
			}
		}
	}
}
