package kvcmd

import (
	"bufio"
	"bytes"
	"errors"

	"github.com/spf13/cobra"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/cmd/internal/cli"
	"github.com/flotilla-kv/flotilla/cmd/internal/kvfile"
	"github.com/flotilla-kv/flotilla/internal/humanize"
)

// KVCommand returns the kv command.
func KVCommand(a *cli.App) *cobra.Command {
	cmd := cli.Group(&cobra.Command{Use: "kv", Short: "Read and write keys"})
	cmd.AddCommand(
		getCommand(a), putCommand(a), delCommand(a), casCommand(a), addCommand(a),
		expireCommand(a), scanCommand(a),
		countCommand(a), watchCommand(a), importCommand(a), exportCommand(a),
	)
	return cmd
}

// Shortcuts returns the kv subcommands as hidden top-level commands, so that "kv" can be omitted.
func Shortcuts(a *cli.App) []*cobra.Command {
	all := KVCommand(a).Commands()
	for _, cmd := range all {
		cmd.Parent().RemoveCommand(cmd)
		cmd.Hidden = true
	}
	return all
}

// escapeForTerminal wraps a writer so that it escapes control characters if stdout is a terminal.
func escapeForTerminal(a *cli.App, write kvfile.RowWriter) kvfile.RowWriter {
	if !cli.IsTerminal(a.Stdout) {
		return write
	}
	return func(w *bufio.Writer, row client.KeyValue) error {
		var line bytes.Buffer
		b := bufio.NewWriter(&line)
		if err := errors.Join(write(b, row), b.Flush()); err != nil {
			return err
		}
		_, err := w.WriteString(humanize.Printable(line.String()))
		return err
	}
}
