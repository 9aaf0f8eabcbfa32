package kvcmd

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/spf13/cobra"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/cmd/internal/cli"
	"github.com/flotilla-kv/flotilla/cmd/internal/kvfile"
	"github.com/flotilla-kv/flotilla/internal/humanize"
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
				group.AddCommand(t.command(a, cmd.Name()))
			}
		}
	}
}

func (t *Transaction) command(a *cli.App, name string) *cobra.Command {
	switch name {
	case "get":
		return t.getCommand(a)
	case "put":
		return t.putCommand(a)
	case "del":
		return t.delCommand()
	case "scan":
		return t.scanCommand(a)
	}
	return &cobra.Command{
		Use: name, Hidden: true, DisableFlagParsing: true,
		RunE: func(*cobra.Command, []string) error {
			return cli.Usagef("%s cannot run in a transaction: use get, scan, put and del, or first commit or rollback", name)
		},
	}
}

// parseTxnKeys also checks the keys' sizes. The client would report a bad write only at the commit.
func parseTxnKeys(args []string, inHex bool) ([][]byte, error) {
	keys, err := cli.ParseKeys(args, inHex)
	for _, key := range keys {
		if len(key) == 0 || len(key) > client.MaxKeyBytes {
			return nil, cli.Usagef("the key has %d bytes, but must have 1 to %d", len(key), client.MaxKeyBytes)
		}
	}
	return keys, err
}

func rowFormat(a *cli.App, text kvfile.RowWriter, inHex bool) kvfile.RowWriter {
	switch {
	case a.IsJSON():
		return kvfile.WriteVersioned
	case inHex:
		return kvfile.HexKeys(escapeForTerminal(a, text))
	}
	return escapeForTerminal(a, text)
}

func writeValue(w *bufio.Writer, row client.KeyValue) error {
	_, err := fmt.Fprintf(w, "%s\n", row.Value)
	return err
}

func (t *Transaction) getCommand(a *cli.App) *cobra.Command {
	var inHex bool
	cmd := &cobra.Command{
		Use:   "get KEY...",
		Short: "Read keys in the transaction; a missing key is not an error",
		Args:  cli.RangeArgs(1, cli.UnlimitedArgs),
		RunE: func(cmd *cobra.Command, args []string) error {
			keys, err := parseTxnKeys(args, inHex)
			if err != nil {
				return err
			}
			write := rowFormat(a, kvfile.WriteTSV, inHex)
			if len(keys) == 1 {
				write = rowFormat(a, writeValue, false)
			}
			return t.get(cmd.Context(), a, keys, write)
		},
	}
	cli.HexFlag(cmd, &inHex)
	return cmd
}

func (t *Transaction) get(
	ctx context.Context, a *cli.App, keys [][]byte, write kvfile.RowWriter,
) error {
	rows := func(yield func(client.KeyValue, error) bool) {
		all, err := t.tx.GetAll(keys...)
		if err != nil {
			yield(client.KeyValue{}, err)
		}
		for i, r := range all {
			row := client.KeyValue{
				Key: keys[i], Value: r.Value, Version: r.Version, Expires: r.Expires,
			}
			if !yield(row, nil) {
				return
			}
		}
	}
	w := bufio.NewWriter(a.Stdout)
	return t.read(ctx, a.Timeout, rows, func(row client.KeyValue) error {
		if row.Value == nil && !a.IsJSON() {
			a.Logf("%q: not found", row.Key)
			return nil
		}
		return errors.Join(write(w, row), w.Flush())
	})
}

func (t *Transaction) scanCommand(a *cli.App) *cobra.Command {
	var s cli.SpanFlags
	var limit uint32
	var reverse, keysOnly bool
	cmd := &cobra.Command{
		Use:   "scan [PREFIX]",
		Short: "Print keys and values in the transaction, including its own writes",
		Args:  cli.RangeArgs(0, 1),
		RunE: func(cmd *cobra.Command, args []string) error {
			if err := s.Argument(args); err != nil {
				return err
			}
			start, end, _, err := s.Bounds()
			if err != nil {
				return err
			}
			opts := []client.ScanOption{client.WithLimit(int(limit))}
			if reverse {
				opts = append(opts, client.Reverse())
			}
			write := rowFormat(a, kvfile.WriteTSV, s.Hex)
			if keysOnly {
				opts, write = append(opts, client.KeysOnly()), rowFormat(a, kvfile.WriteKey, s.Hex)
			}
			w := bufio.NewWriter(a.Stdout)
			err = t.read(cmd.Context(), a.Timeout, t.tx.Scan(start, end, opts...),
				func(row client.KeyValue) error { return write(w, row) })
			return errors.Join(err, w.Flush())
		},
	}
	s.Register(cmd, "")
	cmd.Flags().Uint32Var(&limit, "limit", 0, "maximum number of keys to print (0: no limit)")
	cmd.Flags().BoolVar(&reverse, "reverse", false, "print in descending key order")
	cmd.Flags().BoolVar(&keysOnly, "keys-only", false, "print only the keys")
	return cmd
}

func (t *Transaction) putCommand(a *cli.App) *cobra.Command {
	var inHex bool
	var ttl ttlFlag
	cmd := &cobra.Command{
		Use:   "put KEY VALUE",
		Short: "Write a value when the transaction commits",
		Args:  cli.ExactArgs(2),
		RunE: func(_ *cobra.Command, args []string) error {
			keys, err := parseTxnKeys(args[:1], inHex)
			if err != nil {
				return err
			}
			opts, err := ttl.options()
			if err != nil {
				return err
			}
			value, err := readValue(a, args[1])
			if err == nil {
				err = t.addWrites(keys)
			}
			if err == nil {
				t.tx.PutWith(keys[0], value, opts...)
			}
			return err
		},
	}
	ttl.register(cmd, "delete the key this `duration` after the commit, such as 30s, 15m or 7d (default: never, even if the key had a TTL)")
	cli.HexFlag(cmd, &inHex)
	return cmd
}

func (t *Transaction) delCommand() *cobra.Command {
	var inHex bool
	cmd := &cobra.Command{
		Use:   "del KEY...",
		Short: "Delete keys when the transaction commits",
		Args:  cli.RangeArgs(1, cli.UnlimitedArgs),
		RunE: func(_ *cobra.Command, args []string) error {
			keys, err := parseTxnKeys(args, inHex)
			if err == nil {
				err = t.addWrites(keys)
			}
			if err != nil {
				return err
			}
			for _, key := range keys {
				t.tx.Delete(key)
			}
			return nil
		},
	}
	cli.HexFlag(cmd, &inHex)
	return cmd
}

// addWrites records that the transaction writes keys, unless that would exceed its limit.
func (t *Transaction) addWrites(keys [][]byte) error {
	added := map[string]bool{}
	for _, key := range keys {
		if !t.written[string(key)] {
			added[string(key)] = true
		}
	}
	if len(t.written)+len(added) > client.MaxTxnKeys {
		return cli.Usagef("a transaction writes at most %s: commit, and continue in another",
			humanize.Plural(client.MaxTxnKeys, "key"))
	}
	for key := range added {
		t.written[key] = true
	}
	return nil
}
