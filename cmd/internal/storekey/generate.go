package storekey

import (
	"errors"
	"fmt"
	"os"

	"github.com/spf13/cobra"

	"github.com/flotilla-kv/flotilla/cmd/internal/cli"
	"github.com/flotilla-kv/flotilla/internal/atomicfile"
	"github.com/flotilla-kv/flotilla/internal/keyguard"
	"github.com/flotilla-kv/flotilla/store/encfs"
)

// GenerateCommand returns the generate-key command.
func GenerateCommand() *cobra.Command {
	return &cobra.Command{
		Use:   "generate-key FILE",
		Short: "Create a key for an encrypted store",
		Long: `Create a key for --store-key, in a new file that only its owner can read. With - as the file,
print the key instead. Keep a copy elsewhere: a store cannot be read without its key.`,
		Example: "  flotilla-node generate-key /etc/flotilla/store.key",
		Args:    cli.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) (err error) {
			if err := keyguard.DisableCoreDumps(); err != nil {
				return err
			}
			text, id := encfs.GenerateKey()
			path := args[0]
			switch path {
			case "":
				return cli.Usagef("the file's name is empty: specify a file, or - for the standard output")
			case "-":
				_, err = cmd.OutOrStdout().Write(text)
			default:
				err = atomicfile.Write(path, text, 0o600, os.Link)
			}
			if errors.Is(err, os.ErrExist) {
				return fmt.Errorf("%s exists, and a store may depend on it: choose another file", path)
			}
			if err == nil {
				cmd.PrintErrf("OK  created store key %s\n", id)
			}
			return err
		},
	}
}
