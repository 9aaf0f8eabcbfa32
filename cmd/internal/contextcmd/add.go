package contextcmd

import (
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"strings"

	"github.com/spf13/cobra"

	"github.com/flotilla-kv/flotilla/cmd/internal/cli"
	"github.com/flotilla-kv/flotilla/cmd/internal/kvfile"
	"github.com/flotilla-kv/flotilla/internal/atomicfile"
	"github.com/flotilla-kv/flotilla/internal/certs"
	"github.com/flotilla-kv/flotilla/internal/endpoints"
	"github.com/flotilla-kv/flotilla/internal/humanize"
)

// maxTokenBytes limits how much of a token file is read.
const maxTokenBytes = 4096

func addCommand(a *cli.App) *cobra.Command {
	var tokenFile string
	var replace, selected bool
	cmd := &cobra.Command{
		Use:   "add NAME",
		Short: "Save endpoints and credentials under a name",
		Long: `Save the endpoints and credentials that any other command would use with the same flags and
environment variables, including FLOTILLA_TOKEN. The cluster need not be running. Your first
context becomes the current one.`,
		Example: `  flotilla context add dev --endpoints 127.0.0.1:7001
  flotilla context add prod --endpoints db1:7001,db2:7001 --certs for-ann --use
  flotilla context add reports --endpoints db1:7001 --token-file token.txt`,
		Args: cli.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			name := args[0]
			path, err := endpoints.ContextFile(name)
			if err != nil {
				return err
			}
			c, err := newContext(cmd, a, tokenFile)
			if err != nil {
				return err
			}
			if err := save(name, path, c, replace); err != nil {
				return err
			}
			r := report{Certs: c.Certs, User: c.User, HasToken: c.Token != ""}
			a.Logf("OK  saved context %s: %s", name, humanize.Printable(fmt.Sprintf(
				"%s (credentials: %s)", strings.Join(c.Endpoints, ","), r.credentials())))
			if selected || isFirst(name) {
				return use(a, name)
			}
			return nil
		},
	}
	cmd.Flags().StringVar(&tokenFile, "token-file", "", "file with a token from flotilla access token; - is stdin")
	cmd.Flags().BoolVar(&replace, "force", false, "replace an existing context")
	cmd.Flags().BoolVar(&selected, "use", false, "also make it the current context")
	return cmd
}

func isFirst(name string) bool {
	names, _ := endpoints.ContextNames()
	current, err := endpoints.CurrentContext()
	return len(names) == 1 && names[0] == name && current == "" && err == nil
}

// newContext returns the context that the command line describes, after checking its credentials.
func newContext(cmd *cobra.Command, a *cli.App, tokenFile string) (endpoints.Context, error) {
	flags := a.TargetFlags()
	t, err := endpoints.Resolve(flags)
	c := endpoints.Context{Endpoints: t.Endpoints, Token: t.Token}
	switch {
	case err != nil:
		return c, err
	case t.Origin == endpoints.FromDefault || t.Origin == endpoints.FromCurrentContext:
		return c, cli.Usagef("specify the cluster's nodes, as in --endpoints db1:7001,db2:7001")
	case tokenFile != "" && (flags.Certs != "" || flags.User != ""):
		return c, cli.Usagef("a context has either a token or a certificate: omit --token-file, or --certs and --user")
	case tokenFile != "":
		if c.Token, err = readToken(cmd, a, tokenFile); err != nil {
			return c, err
		}
	case t.Token == "" && t.Certs != "" && !t.Borrowed:
		c.Certs, c.User = cli.AbsolutePath(t.Certs), t.User
		if _, err := certs.LoadClient(c.Certs, c.User); err != nil {
			return c, cli.Usagef("%v", err)
		}
	case flags.User != "":
		return c, cli.Usagef("--user selects a certificate: also pass --certs DIR")
	}
	if c.Token != "" || tokenFile != "" {
		token, err := certs.ParseToken(c.Token)
		if err != nil {
			return c, cli.Usagef("%v", err)
		}
		if c.Token = token.String(); token.ForJoin() {
			return c, cli.Usagef("this is a join token for a new node: create a user token with flotilla access token")
		}
	}
	if err := c.Check(); err != nil {
		return c, cli.Usagef("cannot save the context: %v", err)
	}
	return c, nil
}

func readToken(cmd *cobra.Command, a *cli.App, file string) (string, error) {
	in := a.Stdin
	if file != "-" {
		f, err := os.Open(file)
		if err != nil {
			return "", fmt.Errorf("read the token: %w", err)
		}
		defer f.Close() //nolint:errcheck // read-only
		in = f
	} else if cli.IsTerminal(in) && !a.InSession() {
		a.Logf("Paste the token, then press Ctrl-D on an empty line.")
	}
	text, err := io.ReadAll(kvfile.NewInput(cmd.Context(), io.LimitReader(in, maxTokenBytes)))
	if err != nil {
		return "", fmt.Errorf("read the token: %w", err)
	}
	return string(text), nil // certs.ParseToken decodes it
}

func save(name, path string, c endpoints.Context, replace bool) error {
	// Even --force keeps a damaged file, which may hold the only copy of a token.
	_, err := endpoints.LoadContext(name)
	if err != nil && !errors.Is(err, endpoints.ErrNoContext) {
		return err
	}
	move := os.Link // so that only one of several concurrent commands succeeds
	if replace {
		move = os.Rename
	}
	data, err := json.MarshalIndent(c, "", "  ")
	if err == nil {
		err = atomicfile.Write(path, append(data, '\n'), 0o600, move)
	}
	if errors.Is(err, os.ErrExist) {
		return cli.StatusError{
			Code: cli.ExitConflict,
			Err:  fmt.Errorf("context %q already exists: add --force to replace it", name),
		}
	}
	return err
}
