package kvcmd

import (
	"slices"

	"github.com/spf13/cobra"

	"github.com/flotilla-kv/flotilla/cmd/internal/cli"
	"github.com/flotilla-kv/flotilla/cmd/internal/txnscript"
)

// Install makes the commands below root that read and write keys use the transaction. Those that
// cannot are disabled, because the user would expect a rollback to undo their writes.
func (t *Transaction) Install(a *cli.App, root *cobra.Command) {
	names := []string{"txn", "restore", "lock"}
	kv, _, _ := root.Find([]string{"kv"})
	for _, cmd := range kv.Commands() {
		names = append(names, cmd.Name())
	}
	for _, group := range []*cobra.Command{root, kv} {
		for _, cmd := range slices.Clone(group.Commands()) {
			if slices.Contains(names, cmd.Name()) {
				group.RemoveCommand(cmd)
				replacement := t.command(a, cmd.Name())
				replacement.GroupID = cmd.GroupID
				group.AddCommand(replacement)
			}
		}
	}
}

func (t *Transaction) command(a *cli.App, name string) *cobra.Command {
	statement := txnscript.Statement(name, func(cmd *cobra.Command, steps []txnscript.Step) error {
		return t.run(cmd.Context(), a, steps, name == "get" && len(steps) == 1)
	})
	if statement != nil {
		return statement
	}
	return &cobra.Command{
		Use: name, Hidden: true, DisableFlagParsing: true,
		RunE: func(*cobra.Command, []string) error {
			return cli.Usagef("%s cannot run in a transaction: use get, scan, put, add, del and if", name)
		},
	}
}
