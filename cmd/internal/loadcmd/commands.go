package loadcmd

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"runtime"
	"time"

	"github.com/spf13/cobra"

	"github.com/flotilla-kv/flotilla/cmd/internal/cli"
	"github.com/flotilla-kv/flotilla/internal/version"
	"github.com/flotilla-kv/flotilla/loadtest"
)

// suggestionDistance is the maximum edit distance of a suggested command.
const suggestionDistance = 2

// openTimeout limits the wait for the store's first response.
const openTimeout = 15 * time.Second

// Command returns the root of the command tree, for generating documentation.
func Command() *cobra.Command { return newRoot() }

func newRoot(drivers ...Driver) *cobra.Command {
	f := flags{drivers: drivers}
	root := &cobra.Command{
		Use:   "flotilla-loadtest",
		Short: "Measure a store under load and check its consistency",
		Long: `flotilla-loadtest runs YCSB and transactional workloads against Flotilla or etcd.

With --rate the loop is open: operations start at this rate, and latency is measured from
each operation's intended start, so stalls show in the result. Without --rate the loop
is closed: each client starts its next operation when the previous one ends. The command
counts errors by kind, and prints the longest time without a success, overall and by range.

Exit codes:
  0  done             5  unavailable, or no operation succeeded
  1  error           11  wrong data: a consistency violation
  2  usage error`,
		Example: `  flotilla-loadtest load --records 1000000
  flotilla-loadtest run ycsb-b --rate 5000 --duration 30s
  flotilla-loadtest run put --clients 512 --warmup 5s -o json
  flotilla-loadtest run get --store etcd --endpoints 127.0.0.1:2379
  flotilla-loadtest run bank --hot 10 --duration 1m
  flotilla-loadtest verify --duration 30s
  flotilla-loadtest presplit --ranges 1000 --spread && flotilla-loadtest probe`,
		SilenceUsage:  true,
		SilenceErrors: true,
		Args: func(c *cobra.Command, args []string) error {
			if len(args) == 0 {
				return nil
			}
			hint := ""
			if near := c.SuggestionsFor(args[0]); len(near) > 0 {
				hint = fmt.Sprintf("; did you mean %q?", near[0])
			}
			return usageError{fmt.Errorf("unknown command %q%s", args[0], hint)}
		},
		RunE: func(c *cobra.Command, _ []string) error { return c.Help() },
	}
	root.SuggestionsMinimumDistance = suggestionDistance
	f.register(root.PersistentFlags())
	root.SetFlagErrorFunc(func(_ *cobra.Command, err error) error { return usageError{err} })
	root.AddCommand(loadCommand(&f), runCommand(&f), verifyCommand(&f), presplitCommand(&f),
		spreadCommand(&f), probeCommand(&f), reachCommand(&f), lookCommand(&f), watchCommand(&f),
		plotCommand(), versionCommand())
	cli.AcceptDays(root)
	root.Version = versionText()
	root.SetVersionTemplate("{{.Version}}\n")
	return root
}

func versionCommand() *cobra.Command {
	return &cobra.Command{
		Use:   "version",
		Short: "Print the version and the commit",
		Args:  noArguments,
		RunE: func(c *cobra.Command, _ []string) error {
			_, err := fmt.Fprintln(c.OutOrStdout(), versionText())
			return err
		},
	}
}

func versionText() string {
	commit, _ := version.Commit()
	return fmt.Sprintf("flotilla-loadtest %s (%.12s) %s", version.Release, commit, runtime.Version())
}

func loadCommand(f *flags) *cobra.Command {
	c := &cobra.Command{
		Use:     "load",
		Short:   "Insert the records that the workloads use",
		Example: "  flotilla-loadtest load --records 1000000 --value-size 256",
		Args:    noArguments,
		RunE: func(c *cobra.Command, _ []string) error {
			if err := f.complete(c.Flags()); err != nil {
				return err
			}
			if f.bulk && f.from > 0 {
				return usageError{errors.New("--from cannot be combined with --bulk")}
			}
			// Loading has no time limit: it runs until all records are written. The other flags
			// apply as they do to a workload.
			config := f.config(loadtest.Workload{Distribution: loadtest.Uniform}, c.Flags())
			if err := config.Validate(); err != nil {
				return usageError{err}
			}
			s, err := open(c.Context(), f)
			if err != nil {
				return err
			}
			if f.bulk {
				_, whole, err := loadtest.LoadBulk(c.Context(), config, s, reporter(f))
				if err = errors.Join(err, s.Close()); err == nil && !whole {
					err = errors.New("load: interrupted; a load with --bulk must be restarted from the beginning")
				}
				return err
			}
			result, next, err := loadtest.Load(c.Context(), config, f.from, s, reporter(f))
			if err = errors.Join(err, s.Close()); err != nil {
				return err
			}
			if next < f.records {
				return fmt.Errorf("load: interrupted after %d records; continue with --from %d",
					result.Total.Count, next)
			}
			return nil
		},
	}
	c.Flags().Uint64Var(&f.from, "from", 0, "index of the first record, to resume an interrupted load")
	c.Flags().BoolVar(&f.bulk, "bulk", false,
		"write in key order, in batches of up to 100 records (several times faster)")
	return c
}

func noArguments(_ *cobra.Command, args []string) error {
	if len(args) > 0 {
		return usageError{fmt.Errorf("unexpected argument %q", args[0])}
	}
	return nil
}

func reporter(f *flags) loadtest.Reporter {
	if f.output == "json" {
		return loadtest.JSONReporter{Encoder: json.NewEncoder(os.Stdout), Announce: f.announce}
	}
	return &loadtest.TableReporter{Out: os.Stdout}
}

func open(ctx context.Context, f *flags) (loadtest.Store, error) {
	ctx, cancel := context.WithTimeout(ctx, openTimeout)
	defer cancel()
	if d := f.driver(); d != nil {
		return d.Open(ctx, f.endpoints, f.clients)
	}
	connections := cmp.Or(f.connections, etcdConnections)
	switch f.store {
	case storeEtcd:
		return loadtest.OpenEtcd(ctx, f.endpoints, connections)
	case storeAPI:
		if f.batch {
			connections = f.connections // at least one per endpoint
		}
		api, err := loadtest.OpenAPI(ctx, f.endpoints, connections, f.requestIDs)
		if f.singleUseIDs {
			api.UseSingleUseIDs()
		}
		if f.batch && err == nil {
			api.UseBatches()
		}
		return api, err
	case storeAPIJSON:
		return loadtest.OpenJSON(ctx, loadtest.APIDialect(), f.endpoints, f.requestIDs)
	case storeEtcdJSON:
		return loadtest.OpenJSON(ctx, loadtest.EtcdDialect(), f.endpoints, false)
	}
	return loadtest.OpenFlotilla(ctx, f.endpoints, f.connections, trackedRanges)
}
