package txnscript

import (
	"strconv"

	"github.com/spf13/cobra"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/cmd/internal/cli"
)

// Statement returns the command that parses a get, put, add, del or scan statement and passes its
// steps to run. It returns nil for any other verb.
func Statement(verb string, run func(*cobra.Command, []Step) error) *cobra.Command {
	cmd := &cobra.Command{}
	var parse func(args []string) ([]Step, error)
	switch verb {
	case "get":
		cmd.Use, cmd.Short = "get KEY...", "Read keys in the transaction; a missing key is not an error"
		parse = keysStatement(cmd, "get")
	case "del":
		cmd.Use, cmd.Short = "del KEY...", "Delete keys when the transaction commits"
		parse = keysStatement(cmd, "delete")
	case "put":
		cmd.Use, cmd.Short = "put KEY VALUE", "Write a value when the transaction commits"
		parse = putStatement(cmd)
	case "add":
		cmd.Use, cmd.Short = "add KEY [DELTA]", "Add to a counter when the transaction commits, without reading it"
		parse = addStatement(cmd)
	case "scan":
		cmd.Use, cmd.Short = "scan [PREFIX]", "Print keys and values in the transaction, including its own writes"
		parse = scanStatement(cmd)
	default:
		return nil
	}
	cli.AllowNegativeNumbers(cmd)
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		steps, err := parse(args)
		if err != nil {
			return err
		}
		return run(cmd, steps)
	}
	return cmd
}

func operands(minArgs, maxArgs int) cobra.PositionalArgs {
	return func(cmd *cobra.Command, args []string) error {
		if len(args) < minArgs || len(args) > maxArgs {
			return cli.Usagef("expected %s; quote words that contain spaces", cmd.Use)
		}
		return nil
	}
}

// parseKey also checks the key's size. The client would report a bad write only at the commit.
func parseKey(word string, inHex bool) ([]byte, error) {
	key, err := cli.ParseKey(word, inHex)
	switch {
	case err != nil:
		return nil, err
	case len(key) == 0:
		return nil, cli.Usagef("the key is empty")
	case len(key) > client.MaxKeyBytes:
		return nil, cli.Usagef("the key has %d bytes, the limit is %d", len(key), client.MaxKeyBytes)
	}
	return key, nil
}

func keysStatement(cmd *cobra.Command, verb string) func([]string) ([]Step, error) {
	one := Step{verb: verb}
	cmd.Args = operands(1, cli.UnlimitedArgs)
	cli.HexFlag(cmd, &one.hex)
	return func(args []string) (steps []Step, err error) {
		if len(args) > client.MaxTxnWrites {
			return nil, cli.Usagef("a statement has at most %d keys: split the transaction", client.MaxTxnWrites)
		}
		for _, arg := range args {
			if one.key, err = parseKey(arg, one.hex); err != nil {
				return nil, err
			}
			steps = append(steps, one)
		}
		return steps, nil
	}
}

func putStatement(cmd *cobra.Command) func([]string) ([]Step, error) {
	one := Step{verb: "put"}
	var ttl cli.TTLFlag
	cmd.Args = operands(2, 2)
	ttl.Register(cmd, "delete the key this `duration` after the commit, such as 30s, 15m or 7d (default: never, even if the key had a TTL)")
	ttl.RegisterKeep()
	cli.HexFlag(cmd, &one.hex)
	return func(args []string) (_ []Step, err error) {
		if one.key, err = parseKey(args[0], one.hex); err != nil {
			return nil, err
		}
		one.value = []byte(args[1])
		one.expiry, err = ttl.Options()
		return []Step{one}, err
	}
}

func addStatement(cmd *cobra.Command) func([]string) ([]Step, error) {
	one := Step{verb: "add"}
	var ttl cli.TTLFlag
	cmd.Args = operands(1, 2)
	ttl.Register(cmd, "delete the counter this `duration` after the commit, unless it already has an expiry")
	cli.HexFlag(cmd, &one.hex)
	return func(args []string) (_ []Step, err error) {
		if one.key, err = parseKey(args[0], one.hex); err != nil {
			return nil, err
		}
		if one.delta, err = ParseDelta(args[1:]); err != nil {
			return nil, err
		}
		one.expiry, err = ttl.Options()
		return []Step{one}, err
	}
}

// ParseDelta parses what follows the key of an addition. Without an operand, the delta is 1.
func ParseDelta(args []string) (int64, error) {
	if len(args) == 0 {
		return 1, nil
	}
	delta, err := strconv.ParseInt(args[0], 10, 64)
	if err != nil {
		return 0, cli.Usagef("invalid DELTA %q: use a whole number that fits into 64 bits, such as 5 or -1", args[0])
	}
	return delta, nil
}

func scanStatement(cmd *cobra.Command) func([]string) ([]Step, error) {
	one := Step{verb: "scan"}
	var flags cli.ScanFlags
	cmd.Args = operands(0, 1)
	flags.Register(cmd)
	return func(args []string) (_ []Step, err error) {
		one.hex, one.keysOnly = flags.Hex, flags.KeysOnly
		one.key, one.end, one.options, err = flags.Scan(args)
		return []Step{one}, err
	}
}
