package loadcmd

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"sync"
	"sync/atomic"
	"time"

	"github.com/spf13/cobra"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/internal/roundtrip"
	"github.com/flotilla-kv/flotilla/loadtest"
)

const (
	// listTimeout is the timeout for listing the ranges.
	listTimeout = 20 * time.Second
	// attemptTimeout limits one attempt to reach nodes that may still be starting, and openPause is
	// the backoff between attempts.
	attemptTimeout = roundtrip.FirstCall * roundtrip.Supported
	openPause      = 10 * time.Millisecond
)

func probeCommand(f *flags) *cobra.Command {
	var config loadtest.ProbeConfig
	var victim uint64
	c := &cobra.Command{
		Use:   "probe",
		Short: "Measure each range's unavailability while you inject a fault",
		Long: `Read and write every range in turn, and measure how long each range is unavailable. The
rates are totals over all ranges, and each range has at most one read and one write in flight.
The true outage lies between the longest wait (from an operation's intended start to the next
success) and the longest gap (between two successes). The two differ by at most the probe
period, which is ranges / rate. --dense probes some ranges more often.

After --warmup and --calm, the command prints that it is ready (with -o json, the line
{"type":"ready"}). Inject the fault then. The periods before and after that point are
reported separately.`,
		Example: "  flotilla-loadtest probe --victim 2 --duration 10s    # kill n2 while it runs",
		Args:    noArguments,
		RunE: func(c *cobra.Command, _ []string) error {
			if err := f.complete(c.Flags()); err != nil {
				return err
			}
			config.Victim = ids.NodeID(victim)
			config.Warmup, config.Duration, config.Timeout = f.warmup, f.duration, f.timeout
			config.ValueSize, config.Seed, config.ServerPIDs = f.valueSize, f.seed, f.serverPIDs
			if err := config.Validate(); err != nil {
				return usageError{err}
			}
			s, err := open(c.Context(), f)
			if err != nil {
				return err
			}
			err = probe(c.Context(), config, s, f)
			return errors.Join(err, s.Close())
		},
	}
	c.Flags().Float64Var(&config.ReadRate, "read-rate", 3000, "total reads per second over all ranges")
	c.Flags().Float64Var(&config.WriteRate, "write-rate", 1000, "total writes per second over all ranges")
	c.Flags().IntVar(&config.Dense, "dense", 0, "the number of ranges that are measured more often")
	c.Flags().DurationVar(&config.DenseEvery, "dense-every", 10*time.Millisecond,
		"interval between reads, and between writes, of a dense range")
	c.Flags().Uint64Var(&victim, "victim", 0,
		"the node whose ranges are reported separately; the dense ranges are chosen from these")
	c.Flags().DurationVar(&config.Calm, "calm", 3*time.Second, "fault-free period to measure before --duration")
	return c
}

func probe(
	ctx context.Context, config loadtest.ProbeConfig, s loadtest.Store, f *flags,
) (err error) {
	lister, ok := s.(loadtest.RangeLister)
	if !ok {
		return usageError{fmt.Errorf("--store %q has no ranges", f.store)}
	}
	list, cancel := context.WithTimeout(ctx, listTimeout)
	config.Ranges, err = lister.Ranges(list)
	cancel()
	if err != nil {
		return fmt.Errorf("list ranges: %w", err)
	}
	var out loadtest.ProbeReporter = loadtest.TableProbes{Out: os.Stdout}
	if f.output == "json" {
		out = loadtest.JSONProbes{Encoder: json.NewEncoder(os.Stdout)}
	}
	return loadtest.Probe(ctx, config, s, out)
}

func reachCommand(f *flags) *cobra.Command {
	var ranges int
	var wait time.Duration
	c := &cobra.Command{
		Use:   "reach",
		Short: "Measure the time until every range has answered a read",
		Long: `Read a key in each range created by presplit, and print the time until the first range,
half of the ranges and all ranges have answered. The command can be started before the
nodes.`,
		Args: noArguments,
		RunE: func(c *cobra.Command, _ []string) error {
			if err := f.complete(c.Flags()); err != nil {
				return err
			}
			if ranges < 1 || f.store != storeFlotilla {
				return usageError{fmt.Errorf("--ranges %d with --store %s: reach needs at least 1 range and --store flotilla", ranges, f.store)}
			}
			ctx, cancel := context.WithTimeout(c.Context(), wait)
			defer cancel()
			return reach(ctx, f, ranges)
		},
	}
	c.Flags().IntVar(&ranges, "ranges", 1000, "the number of ranges that presplit has created")
	c.Flags().DurationVar(&wait, "wait", 5*time.Minute, "the timeout of the whole command")
	return c
}

// reachConcurrency limits the reads that wait at one time. Their retries would otherwise take the
// CPU time that the nodes need to recover.
const reachConcurrency = 2048

// awaitCluster opens a client, and retries until a node responds.
func awaitCluster(ctx context.Context, addrs []string, o ...client.Option) (*client.Client, error) {
	o = append(o, client.WithOpenTimeout(attemptTimeout))
	for {
		if c, err := client.Open(ctx, addrs, o...); err == nil || ctx.Err() != nil {
			return c, err
		}
		time.Sleep(openPause)
	}
}

// reach retries a read of each range until it succeeds.
func reach(ctx context.Context, f *flags, ranges int) error {
	began := time.Now()
	cl, err := awaitCluster(ctx, f.endpoints)
	if err != nil {
		return err
	}
	keys := append([][]byte{[]byte(f.keyPrefix)}, loadtest.SplitKeys(f.keyPrefix, ranges)...)
	var answered atomic.Int64
	var mu sync.Mutex
	var first, half, all time.Duration
	var group sync.WaitGroup
	slots := make(chan struct{}, reachConcurrency)
	for _, k := range keys {
		slots <- struct{}{}
		group.Go(func() {
			defer func() { <-slots }()
			for ctx.Err() == nil {
				call, cancel := context.WithTimeout(ctx, f.timeout)
				_, err := cl.Get(call, k)
				cancel()
				if err != nil && !errors.Is(err, client.ErrNotFound) {
					continue
				}
				mu.Lock()
				defer mu.Unlock()
				all = time.Since(began)
				switch answered.Add(1) {
				case 1:
					first = all
				case int64(ranges+1) / 2:
					half = all
				}
				return
			}
		})
	}
	group.Wait()
	err = f.print(map[string]any{
		"type": "reach", "ranges": ranges, "answered": answered.Load(),
		"first_s": first.Seconds(), "half_s": half.Seconds(), "all_s": all.Seconds(),
	}, "%d of %d ranges answered: the first after %.2f s, half after %.2f s, the last after %.2f s",
		answered.Load(), ranges, first.Seconds(), half.Seconds(), all.Seconds())
	if err == nil && answered.Load() < int64(ranges) {
		err = fmt.Errorf("%d ranges did not answer: %w", int64(ranges)-answered.Load(),
			client.ErrUnavailable)
	}
	return errors.Join(err, cl.Close())
}
