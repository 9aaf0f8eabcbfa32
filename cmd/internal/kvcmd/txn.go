package kvcmd

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"os"

	"github.com/spf13/cobra"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/cmd/internal/cli"
	"github.com/flotilla-kv/flotilla/cmd/internal/kvfile"
	"github.com/flotilla-kv/flotilla/cmd/internal/txnscript"
)

const txnHelp = `Run a script as one atomic transaction, on keys anywhere in the cluster. The script is read from
stdin or --file, and is validated in full before anything is sent. Each line is one statement:

  get KEY...        print keys and their values
  scan [PREFIX]     print the keys with a prefix, and their values
  put KEY VALUE     write a value; with --ttl DURATION it expires, with --keep-ttl as before
  add KEY [DELTA]   add to a counter like kv add, without reading or printing the sum
  delete KEY...     delete keys if they exist; del is the same
  if KEY absent     start a conditional block; the other conditions are if KEY exists,
                    if KEY = VALUE and if KEY version N. Consecutive ifs must all hold.
  then              required; starts the statements to run if the conditions hold
  else              starts the statements to run otherwise. Without an else, a false condition
                    aborts the transaction: nothing is written, and the exit code is 4.
  end               end the conditional block
  # text            a comment, also after a statement

Quote a key or value that contains spaces. Single quotes are literal. Double quotes support the
escapes \n, \t, \", \\ and \x00 to \xff, as in the quoted keys that other commands print. Each
statement sees the writes of earlier statements. As in flotilla shell, the script may start with
begin, and must then end with commit or rollback.

After the commit, the command prints one line for each key it read, in the format of kv scan, or
just the key if it does not exist. It then prints the commit version to stderr or, with -o json,
as a final object.`

// TxnCommand returns the txn command.
func TxnCommand(a *cli.App) *cobra.Command {
	var file string
	var inHex bool
	cmd := &cobra.Command{
		Use:   "txn",
		Short: "Run a script of reads and writes as one transaction",
		Long:  txnHelp,
		Example: `  flotilla txn --file transfer.txt

  flotilla txn <<'END'
  if seat/12 absent
  then
    put seat/12 Ada
    put passenger/Ada "seat 12"
  else
    get seat/12
  end
  END`,
		Args: cli.ExactArgs(0),
		RunE: func(cmd *cobra.Command, _ []string) error {
			text, err := readScript(cmd.Context(), a, file)
			if err != nil {
				return err
			}
			steps, err := txnscript.Parse(text, inHex)
			if err != nil {
				return err
			}
			return RunScript(cmd.Context(), a, steps)
		},
	}
	cmd.Flags().StringVar(&file, "file", "-", "script file; - is stdin")
	cli.HexFlag(cmd, &inHex)
	return cmd
}

// maxScriptBytes is enough for the largest transaction, with every byte escaped.
const maxScriptBytes = 4*client.MaxTxnBytes + 1<<20

func readScript(ctx context.Context, a *cli.App, file string) ([]byte, error) {
	in := a.Stdin
	if file != "-" {
		f, err := os.Open(file)
		if err != nil {
			return nil, err
		}
		defer f.Close() //nolint:errcheck // read-only
		in = f
	} else if cli.IsTerminal(a.Stdin) {
		a.Logf("Type the script, then press Ctrl-D on an empty line.")
	}
	text, err := io.ReadAll(io.LimitReader(kvfile.NewInput(ctx, in), maxScriptBytes+1))
	if err == nil && len(text) > maxScriptBytes {
		err = fmt.Errorf("it exceeds %d MiB, and a transaction writes at most %d MiB: split it",
			maxScriptBytes>>20, client.MaxTxnBytes>>20)
	}
	if err != nil {
		return nil, fmt.Errorf("read the script: %w", err)
	}
	return text, nil
}

const (
	// maxScannedBytes limits the results of a script's scans, which wait in memory for the commit.
	maxScannedBytes = 256 << 20
	rowOverhead     = 128
)

// RunScript runs steps as one transaction, and then prints their results.
func RunScript(ctx context.Context, a *cli.App, steps []txnscript.Step) error {
	return a.WithClient(ctx, func(ctx context.Context, c *client.Client) error {
		var last *client.Tx
		var rows []txnscript.Row
		outcome := c.Txn(ctx, func(tx *client.Tx) error {
			last, rows = tx, nil
			scanned := 0
			return txnscript.Run(tx, steps, map[string]bool{}, func(row txnscript.Row) error {
				if rows = append(rows, row); row.Scanned {
					scanned += len(row.Key) + len(row.Value) + rowOverhead
				}
				if scanned > maxScannedBytes {
					return fmt.Errorf("the script scans more than %d MiB, so nothing was written: add --limit, or use flotilla kv scan", maxScannedBytes>>20)
				}
				return nil
			})
		})
		if outcome != nil && !errors.Is(outcome, txnscript.ErrRollback) {
			return outcome
		}
		w, clock := bufio.NewWriter(a.Stdout), a.ClusterClock(c)
		for _, row := range rows {
			if a.IsJSON() {
				row.Expires = clock.Display(ctx, row.Expires)
			}
			if err := writeRow(a, w, row, false); err != nil {
				return err
			}
		}
		if err := w.Flush(); err != nil {
			return err
		}
		if outcome != nil {
			a.Logf("OK  rolled back")
			return nil
		}
		return printCommit(a, last.Version())
	})
}

// writeRow prints a statement's result.
func writeRow(a *cli.App, w *bufio.Writer, row txnscript.Row, valueOnly bool) error {
	write := kvfile.RowWriter(kvfile.WriteTSV)
	switch {
	case a.IsJSON():
		return kvfile.WriteVersioned(w, row.KeyValue)
	case row.KeyOnly || row.Missing():
		write = kvfile.WriteKey
	case valueOnly:
		write = writeValue
	}
	if write = escapeForTerminal(a, write); row.Hex {
		write = kvfile.HexKeys(write)
	}
	return write(w, row.KeyValue)
}

func writeValue(w *bufio.Writer, row client.KeyValue) error {
	_, err := fmt.Fprintf(w, "%s\n", row.Value)
	return err
}

// printCommit prints a transaction's commit version.
func printCommit(a *cli.App, version client.Version) error {
	if a.IsJSON() {
		return a.PrintJSON(kvfile.Record{Version: version})
	}
	a.Logf("OK  version %d", version)
	return nil
}
