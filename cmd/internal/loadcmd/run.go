package loadcmd

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/cmd/internal/cli"
	"github.com/flotilla-kv/flotilla/loadtest"
)

// runFlags holds the workload-specific flags.
type runFlags struct {
	loadtest.TxnConfig
	watch  loadtest.WatchConfig
	ranges int
	only   string
}

const (
	// bankKeys is the default key prefix for accounts.
	bankKeys = "bank"
	// fsKeys is the default key prefix for the file system.
	fsKeys = "fs/"
	// defaultRanges is the default number of ranges for transactional workloads.
	defaultRanges = 12
	// splitTimeout and splitParallel limit the duration and concurrency of the range splits that
	// precede a run.
	splitTimeout  = time.Minute
	splitParallel = 32
	// watchConnections is the default number of clients that watchers share.
	watchConnections = 4
	// apiServers is the default number of watchers and connections in the node-leases workload.
	apiServers = 3
)

func (t *runFlags) register(s *pflag.FlagSet) {
	s.IntVar(&t.Accounts, "accounts", 1000, "bank: the number of accounts")
	s.IntVar(&t.Hot, "hot", 0, "bank: the number of accounts that take part in half of the transfers")
	s.IntVar(&t.ranges, "ranges", defaultRanges,
		"bank, fs: number of ranges to split the keys into on Flotilla (0: do not split)")
	s.StringVar(&t.only, "only", "", "fs: run only this `operation`: create, lookup, list or rename")
	cli.SetChoices(s, "only", "create", "lookup", "list", "rename")
	s.Float64Var(&t.Share, "share", 0.1, "txn: fraction of operations that are transactions, from 0 to 1")
	s.IntVar(&t.Keys, "keys", 4, "txn: the number of records that a transaction reads and writes")
	s.IntVar(&t.Counters, "counters", 2, "objects, counters: the number of counters, spread over the records' ranges")
	s.IntVar(&t.watch.Watchers, "watchers", 100,
		"watch, node-leases: the number of watchers (0: only write); node-leases defaults to 3")
	s.DurationVar(&t.watch.CompactEvery, "compact-every", 5*time.Minute,
		"node-leases: the interval between compactions (0: never)")
	s.BoolVar(&t.watch.Span, "span", false, "watch: write and watch all records instead of one")
}

// check rejects flags that belong to a different workload.
func (t *runFlags) check(workload string, f *flags, s *pflag.FlagSet) error {
	for name, owner := range map[string]string{
		"accounts": loadtest.BankWorkload, "hot": loadtest.BankWorkload, "ranges": loadtest.BankWorkload,
		"share": loadtest.TxnWorkload, "keys": loadtest.TxnWorkload,
		"watchers": loadtest.WatchWorkload, "span": loadtest.WatchWorkload,
		"compact-every": loadtest.NodeLeasesWorkload, "only": loadtest.FSWorkload,
		"counters": loadtest.ObjectsWorkload,
	} {
		if name == "watchers" && workload == loadtest.NodeLeasesWorkload ||
			name == "counters" && workload == loadtest.CountersWorkload ||
			name == "ranges" && workload == loadtest.FSWorkload {
			continue
		}
		if s.Changed(name) && workload != owner {
			return usageError{fmt.Errorf("--%s applies only to the %s workload, not to %s", name, owner, workload)}
		}
	}
	if t.ranges < 0 {
		return usageError{fmt.Errorf("--ranges %d: the minimum is 0", t.ranges)}
	}
	return nil
}

// setDefaults applies the defaults that depend on the workload.
func (t *runFlags) setDefaults(workload string, f *flags, s *pflag.FlagSet) {
	switch workload {
	case loadtest.BankWorkload:
		if !s.Changed("key-prefix") {
			f.keyPrefix = bankKeys
		}
	case loadtest.FSWorkload:
		if !s.Changed("key-prefix") {
			f.keyPrefix = fsKeys
		}
	case loadtest.WatchWorkload:
		f.connections = cmp.Or(f.connections, watchConnections)
	case loadtest.NodeLeasesWorkload:
		f.connections = cmp.Or(f.connections, apiServers)
		if !s.Changed("watchers") {
			t.watch.Watchers = apiServers
		}
	}
}

const runHelp = `Run a workload over the loaded records:

  ycsb-a   half reads, half updates           ycsb-d   95 % reads of the latest, 5 % inserts
  ycsb-b   95 % reads, 5 % updates            ycsb-e   95 % scans of 1 to 100 rows, 5 % inserts
  ycsb-c   reads                              ycsb-f   half reads, half read-modify-writes
  put      updates, uniform                   get      reads, uniform
  get-100  reads of 100 keys at one snapshot  scan-50  scans of 50 rows
  insert-1000  writes of 1,000 new rows with ascending keys; needs no loaded records
  txn      half reads, half updates, and a share of transactions that read and write several records
  objects  transactions that read two keys, write two new ones, and add to the same --counters
  counters reads of those counters at one snapshot
  bank     transactions that transfer money between two accounts; needs no loaded records
  fs       file-system metadata: 25 % creates, 55 % lookups, 10 % listings of 32 files with their
           inodes, 10 % renames between directories; needs no loaded records
  watch    updates of one record (or all, with --span) while watchers follow; needs no loaded records
  apiserver  a Kubernetes-like mix (--store etcd): 30 % gets, 10 % lists of 1/4096 of the
           records, 50 % updates that compare the revision, 10 % new keys with a lease each
  node-leases  Kubernetes node heartbeats (--store etcd): updates of each record in turn that
           compare the revision, with prev_kv watchers of all records and periodic compaction

The bank workload repeatedly reads a snapshot of all accounts, and once more at the end. If the
total has changed or a balance is negative, it reports that immediately and exits with code 11.
The accounts are kept for the next run, under the prefix bank<accounts>/.

The fs workload checks that directory entries and inodes refer to each other, and at the end that
no file is lost; otherwise it exits with code 11. The tree is kept for the next run, under fs/.

With watch and node-leases, every watcher must receive each change once and in order; otherwise the
command exits with code 11. An event's latency runs from the write's intended start to its arrival
at a watcher, so it includes the write. The event gap is the longest time without a change at any
one watcher. With --server-pids, the command also prints the servers' memory and their CPU time per
event. In watch, the watchers share --connections (default 4), and the writes use one more.

For transactions, the command also prints the attempts per commit (above 1 means conflicts) and the
share that spanned several ranges.`

func runCommand(f *flags) *cobra.Command {
	var t runFlags
	c := &cobra.Command{
		Use:   "run WORKLOAD",
		Short: "Run a workload over the loaded records",
		Long:  runHelp,
		Example: `  flotilla-loadtest run ycsb-a --clients 256 --duration 1m --warmup 5s
  flotilla-loadtest run bank --hot 10
  flotilla-loadtest run txn --share 0.5 --keys 2
  flotilla-loadtest run watch --watchers 10000 --rate 50`,
		Args: func(_ *cobra.Command, args []string) error {
			if len(args) != 1 {
				return usageError{fmt.Errorf("run takes one workload: %s", strings.Join(workloads(), ", "))}
			}
			return nil
		},
		ValidArgs: workloads(),
		RunE: func(c *cobra.Command, args []string) error {
			w, err := loadtest.FindWorkload(args[0])
			if err != nil {
				return usageError{err}
			}
			err = errors.Join(t.check(w.Name, f, c.Flags()), f.complete(c.Flags()))
			if err != nil {
				return err
			}
			if t.only != "" {
				if w, err = w.Only(t.only); err != nil {
					return usageError{fmt.Errorf("--only: %w", err)}
				}
			}
			t.setDefaults(w.Name, f, c.Flags())
			config := f.config(w, c.Flags())
			config.Txns, config.Watch = t.TxnConfig, t.watch
			config.Watch.Connections = f.connections
			if err := config.Validate(); err != nil {
				return usageError{err}
			}
			return runWorkload(c.Context(), f, &t, config)
		},
	}
	t.register(c.Flags())
	return c
}

func workloads() (names []string) {
	for _, w := range loadtest.Workloads() {
		names = append(names, w.Name)
	}
	return names
}

func runWorkload(ctx context.Context, f *flags, t *runFlags, config loadtest.Config) error {
	prefix, splits := map[string]string{
		loadtest.BankWorkload: loadtest.BankPrefix(f.keyPrefix, t.Accounts),
		loadtest.FSWorkload:   f.keyPrefix,
	}[config.Workload.Name]
	if splits && f.store == storeFlotilla {
		if err := splitKeys(ctx, f, prefix, t.ranges); err != nil {
			return err
		}
	}
	if config.Workload.Name == loadtest.WatchWorkload {
		f.connections++ // one extra connection for writes
	}
	s, err := open(ctx, f)
	if err != nil {
		return err
	}
	result, err := loadtest.Run(ctx, config, s, reporter(f))
	if err = errors.Join(err, s.Close()); err != nil {
		return err
	}
	if result.Total.Count == 0 {
		return errNothingSucceeded
	}
	return nil
}

// splitKeys permanently splits the keys with a prefix into equal ranges.
func splitKeys(ctx context.Context, f *flags, prefix string, ranges int) error {
	if ranges < 2 {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, splitTimeout)
	defer cancel()
	c, err := client.Open(ctx, f.endpoints)
	if err != nil {
		return err
	}
	_, err = presplit(ctx, c, loadtest.SplitKeys(prefix, ranges), splitParallel)
	if err = errors.Join(err, c.Close()); err != nil {
		return fmt.Errorf("split the keys with the prefix %q into %d ranges: %w", prefix, ranges, err)
	}
	return nil
}
