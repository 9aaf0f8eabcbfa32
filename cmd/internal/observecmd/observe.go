// Package observecmd implements the commands that show what a cluster is doing: top, hot, slow,
// clients, usage and events. They print the reports of package observe, as the console does.
package observecmd

import (
	"context"
	"errors"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/cmd/internal/cli"
	"github.com/flotilla-kv/flotilla/internal/humanize"
	"github.com/flotilla-kv/flotilla/ops"
	"github.com/flotilla-kv/flotilla/ops/observe"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// maxLimit is the highest --limit. No report has more rows.
const maxLimit = 1_000_000

// Commands returns the commands.
func Commands(a *cli.App) []*cobra.Command {
	return []*cobra.Command{
		topCommand(a), hotCommand(a), slowCommand(a), clientsCommand(a), usageCommand(a),
		eventsCommand(a),
	}
}

// withClient connects to the cluster and runs f, without a deadline.
func withClient(ctx context.Context, a *cli.App, f func(*client.Client) error) (err error) {
	c, release, err := a.Acquire(ops.AsObserver(ctx))
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, release()) }()
	return f(c)
}

func withObserver(ctx context.Context, a *cli.App, f func(*observe.Observer) error) error {
	return withClient(ctx, a, func(c *client.Client) error { return f(observe.New(c)) })
}

// fetch runs one query within --timeout. query is a method expression of observe.Observer.
func fetch[Options, Report any](
	ctx context.Context, a *cli.App, o *observe.Observer,
	query func(*observe.Observer, context.Context, Options) (Report, error), opts Options,
) (Report, error) {
	ctx, cancel := context.WithTimeout(ctx, a.Timeout)
	defer cancel()
	report, err := query(o, ctx, opts)
	return report, ops.StatusError(err)
}

// show runs one query, and prints its report as JSON or with table.
func show[Options any, Report interface{ MissingNodes() []observe.MissingNode }](
	ctx context.Context, a *cli.App,
	query func(*observe.Observer, context.Context, Options) (Report, error), opts Options,
	table func(*cli.App, Report) error,
) error {
	return withObserver(ctx, a, func(o *observe.Observer) error {
		report, err := fetch(ctx, a, o, query, opts)
		if err != nil {
			return err
		}
		return printReport(a, report, table)
	})
}

func printReport[Report interface{ MissingNodes() []observe.MissingNode }](
	a *cli.App, report Report, table func(*cli.App, Report) error,
) error {
	if a.IsJSON() {
		return a.PrintJSON(report)
	}
	err := table(a, report)
	for _, m := range report.MissingNodes() {
		a.Logf("warning: incomplete: %s", m.Text)
	}
	return err
}

// filters holds the flags that several commands share. Each registers the ones that it has.
type filters struct {
	limit                     int
	since, node, id, keyspace string

	// Set by parse.
	sinceTime       time.Time
	nodeID, rangeID uint64
}

func (f *filters) addLimit(cmd *cobra.Command, value int, what string) {
	cmd.Flags().IntVarP(&f.limit, "limit", "n", value, "show at most this many "+what+" (0: all)")
}

func (f *filters) addSince(cmd *cobra.Command) {
	cmd.Flags().StringVar(&f.since, "since", "",
		"start at an age such as 5m, or at a time such as 09:30 or 2026-05-01T09:30")
}

func (f *filters) parse() (err error) {
	if f.limit < 0 || f.limit > maxLimit {
		return cli.Usagef("--limit %d: use a number from 1 to %d, or 0 for all", f.limit, maxLimit)
	}
	if f.since != "" {
		ts, err := cli.ParseTimestamp(f.since, time.Now())
		if err != nil {
			return cli.Usagef("%s", strings.Replace(err.Error(), "--at", "--since", 1))
		}
		f.sinceTime = time.UnixMilli(ts.Wall())
	}
	if f.keyspace != "" {
		if err := kv.CheckKeyspaceName(f.keyspace); err != nil {
			return cli.Usagef("--keyspace: %v", err)
		}
	}
	if f.node != "" {
		f.nodeID, err = cli.ParseNodeID(f.node)
	}
	if f.id != "" && err == nil {
		f.rangeID, err = cli.ParseRangeID(f.id)
	}
	return err
}

// parseWindow parses --window. The empty text means the default, which is 0.
func parseWindow(text string) (time.Duration, error) {
	const minWindow = 2 * time.Second
	d, ok := humanize.ParsePeriod(text)
	if text != "" && (!ok || d < minWindow || d > observe.MaxWindow) {
		return 0, cli.Usagef("--window %q: use a duration from 2s to 1h, such as 5m", text)
	}
	return d, nil
}

// duration formats seconds for a table, where 0 means that nothing was measured.
func duration(seconds float64) string {
	if seconds == 0 {
		return "-"
	}
	return humanize.Duration(seconds)
}

// cell formats text from the cluster for a table.
func cell(text string) string { return humanize.OrDash(observe.Escape(text)) }

// idCell formats a node or range ID, which is 0 if it is unknown.
func idCell(prefix string, id uint64) string {
	if id == 0 {
		return "-"
	}
	return prefix + cli.DecimalString(id)
}

// clock formats a local time, with its date unless that is today.
func clock(t time.Time) string {
	if t = t.Local(); t.Format(time.DateOnly) != time.Now().Format(time.DateOnly) {
		return t.Format("2006-01-02 15:04:05.000")
	}
	return t.Format("15:04:05.000")
}
