// Package contextcmd implements flotilla context, which saves endpoints and credentials under a
// name. Package endpoints defines the files and reads them.
package contextcmd

import (
	"errors"
	"fmt"
	"os"
	"strings"

	"github.com/spf13/cobra"

	"github.com/flotilla-kv/flotilla/cmd/internal/cli"
	"github.com/flotilla-kv/flotilla/internal/atomicfile"
	"github.com/flotilla-kv/flotilla/internal/endpoints"
	"github.com/flotilla-kv/flotilla/internal/humanize"
)

// Command returns the context command.
func Command(a *cli.App) *cobra.Command {
	cmd := cli.Group(&cobra.Command{
		Use:   "context",
		Short: "Save the endpoints and credentials of clusters, and choose one",
		Long: `A context is a named set of endpoints and credentials. Commands use the current context, unless
--context, --endpoints, their variables or a .cluster/endpoints file selects a cluster. A context's
credentials are used only with its own endpoints.

Contexts are files that only you can read, in $XDG_CONFIG_HOME/flotilla (by default
~/.config/flotilla on Linux). A context contains its token, but only the path of its certificates.`,
		Example: `  flotilla context add prod --endpoints db1:7001,db2:7001,db3:7001 --certs for-ann
  flotilla context use prod
  flotilla --context staging status`,
	})
	cmd.AddCommand(addCommand(a), useCommand(a), lsCommand(a), rmCommand(a))
	return cmd
}

func useCommand(a *cli.App) *cobra.Command {
	var none bool
	cmd := &cobra.Command{
		Use:   "use [NAME]",
		Short: "Make a context the current one",
		Args:  cli.RangeArgs(0, 1),
		RunE: func(_ *cobra.Command, args []string) error {
			switch {
			case none == (len(args) == 1):
				return cli.Usagef("specify either a NAME (flotilla context ls lists them) or --none")
			case !none:
				return use(a, args[0])
			}
			if err := clearCurrent(); err != nil {
				return err
			}
			a.Logf("OK  no context is current")
			return nil
		},
	}
	cmd.Flags().BoolVar(&none, "none", false, "use no context by default")
	return cmd
}

func use(a *cli.App, name string) error {
	if _, err := endpoints.LoadContext(name); err != nil {
		return err
	}
	path, err := endpoints.CurrentFile()
	if err == nil {
		err = atomicfile.Write(path, []byte(name+"\n"), 0o600, os.Rename)
	}
	if err != nil {
		return err
	}
	a.Logf("OK  the current context is %s", name)
	noteOverride(a, name)
	return nil
}

// noteOverride warns if commands here would not use the current context.
func noteOverride(a *cli.App, current string) {
	t, err := endpoints.Resolve(endpoints.Flags{})
	switch {
	case a.InSession():
		a.Logf("note   this shell keeps its connection; start another to use a different cluster")
	case err == nil && t.Context != current:
		a.Logf("note   %s takes precedence over the current context here", humanize.Printable(t.Source))
	}
}

func clearCurrent() error {
	path, err := endpoints.CurrentFile()
	if err == nil {
		err = os.Remove(path)
	}
	if errors.Is(err, os.ErrNotExist) {
		return nil
	}
	return err
}

// report is the JSON form of a context. It must never contain the token.
type report struct {
	Name      string   `json:"name"`
	Current   bool     `json:"current"`
	Endpoints []string `json:"endpoints"`
	Certs     string   `json:"certs,omitempty"`
	User      string   `json:"user,omitempty"`
	HasToken  bool     `json:"has_token"`
	Error     string   `json:"error,omitempty"`
}

func (r report) credentials() string {
	switch {
	case r.Error != "":
		return "(unreadable)"
	case r.HasToken:
		return "token"
	case r.User != "":
		return fmt.Sprintf("%s in %s", r.User, r.Certs)
	}
	return humanize.OrDash(r.Certs)
}

func lsCommand(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use:        "ls",
		SuggestFor: []string{"list"},
		Short:      "List the contexts; * marks the current one",
		Args:       cli.ExactArgs(0),
		RunE: func(*cobra.Command, []string) error {
			names, err := endpoints.ContextNames()
			if err != nil {
				return err
			}
			current, damage := endpoints.CurrentContext()
			all := []report{}
			for _, name := range names {
				c, err := endpoints.LoadContext(name)
				if errors.Is(err, endpoints.ErrNoContext) {
					continue // removed concurrently
				}
				r := report{
					Name: name, Current: name == current, Certs: c.Certs, User: c.User,
					Endpoints: append([]string{}, c.Endpoints...), HasToken: c.Token != "",
				}
				if err != nil {
					r.Error, damage = cli.RedactSecrets(err.Error()), errors.Join(damage, err)
				}
				all = append(all, r)
			}
			return errors.Join(printContexts(a, all, current), damage)
		},
	}
}

func printContexts(a *cli.App, all []report, current string) error {
	if a.IsJSON() {
		return a.PrintJSON(all)
	}
	if len(all) == 0 {
		a.Logf("no contexts: save one with flotilla context add NAME --endpoints HOST:PORT")
		return nil
	}
	oneLine := strings.NewReplacer("\n", `\n`, "\t", `\t`)
	cell := func(text string) string { return humanize.Printable(oneLine.Replace(text)) }
	err := a.PrintTable("CURRENT\tNAME\tENDPOINTS\tCREDENTIALS", func(add func(string, ...any)) {
		for _, r := range all {
			mark := ""
			if r.Current {
				mark = "*"
			}
			add("%s\t%s\t%s\t%s", mark, r.Name,
				cell(humanize.OrDash(strings.Join(r.Endpoints, ","))), cell(r.credentials()))
		}
	})
	if current != "" && !a.InSession() {
		noteOverride(a, current)
	}
	return err
}

func rmCommand(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use:        "rm NAME...",
		SuggestFor: []string{"delete", "remove"},
		Short:      "Remove contexts; their certificates and tokens stay valid",
		Args:       cli.RangeArgs(1, cli.UnlimitedArgs),
		RunE: func(_ *cobra.Command, names []string) error {
			var errs []error
			for _, name := range names {
				errs = append(errs, remove(a, name))
			}
			return errors.Join(errs...)
		},
	}
}

func remove(a *cli.App, name string) error {
	path, err := endpoints.ContextFile(name)
	if err == nil {
		err = os.Remove(path)
	}
	if errors.Is(err, os.ErrNotExist) {
		return fmt.Errorf("%w: %q (flotilla context ls lists them)", endpoints.ErrNoContext, name)
	}
	if err != nil {
		return err
	}
	a.Logf("OK  removed context %s", name)
	if current, _ := endpoints.CurrentContext(); current != name {
		return nil
	}
	a.Logf("note   no context is current now; choose one with flotilla context use")
	return clearCurrent()
}
