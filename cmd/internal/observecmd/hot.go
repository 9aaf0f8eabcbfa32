package observecmd

import (
	"cmp"
	"math"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/flotilla-kv/flotilla/cmd/internal/cli"
	"github.com/flotilla-kv/flotilla/internal/humanize"
	"github.com/flotilla-kv/flotilla/ops/observe"
)

// chartWidth is the maximum number of characters in the chart of a range's load.
const chartWidth = 31

func hotCommand(a *cli.App) *cobra.Command {
	var f filters
	var span cli.SpanFlags
	var byRange bool
	var window, metric string
	cmd := &cobra.Command{
		Use:   "hot [PREFIX]",
		Short: "Show the keys with the most requests, or the load of ranges over time",
		Long: `Show the keys with the most requests in the last ten seconds, native and in etcd keyspaces.
Rates are estimated from a sample of the requests. You see only keys that you may read.

With --ranges, show the load of each span of keys over time instead, by descending mean. NOW covers
the last 10 to 20 seconds, or one to two minutes if --window is above 10m. Cold neighbours are
merged to fit --limit.`,
		Example: `  flotilla hot
  flotilla hot user/ -n 5
  flotilla hot --keyspace orders
  flotilla hot --ranges --window 1h --by writes`,
		Args: cli.RangeArgs(0, 1),
		RunE: func(cmd *cobra.Command, args []string) error {
			if err := cmp.Or(f.parse(), span.Argument(args)); err != nil {
				return err
			}
			start, end, given, err := span.Bounds()
			switch {
			case err != nil:
				return err
			case byRange && (given || f.keyspace != ""):
				return cli.Usagef("--ranges shows all keys: omit the prefix, span or keyspace")
			case !byRange && window+metric != "":
				return cli.Usagef("--window and --by apply to --ranges; hot keys always cover the last ten seconds")
			case given && f.keyspace != "":
				return cli.Usagef("specify either --keyspace or a span of native keys, not both")
			case !byRange:
				return show(cmd.Context(), a, (*observe.Observer).Hot, observe.HotOptions{
					Limit: f.limit, Start: start, End: end, Keyspace: f.keyspace,
				}, func(a *cli.App, h *observe.Hot) error { return printHot(a, h, span.Hex) })
			}
			w, err := parseWindow(window)
			if err != nil {
				return err
			}
			return show(cmd.Context(), a, (*observe.Observer).RangeLoad, observe.RangeLoadOptions{
				Window: w, Metric: strings.ToLower(metric),
				Rows: cmp.Or(f.limit, observe.MaxLoadRows),
			}, printRangeLoad)
		},
	}
	f.addLimit(cmd, 20, "rows")
	span.Register(cmd, "")
	cmd.Flags().StringVar(&f.keyspace, "keyspace", "", "only the keys of this etcd keyspace")
	cmd.Flags().BoolVar(&byRange, "ranges", false, "show the load of ranges over time")
	cmd.Flags().StringVar(&window, "window", "", "period that --ranges shows, up to 1h (default 10m)")
	cmd.Flags().StringVar(&metric, "by", "",
		"what --ranges measures: requests, reads, writes, bytes or cpu")
	cli.SetChoices(cmd.Flags(), "by", "requests", "reads", "writes", "bytes", "cpu")
	return cmd
}

func printHot(a *cli.App, h *observe.Hot, inHex bool) error {
	if len(h.Keys) == 0 {
		a.Logf("no hot keys: none of the keys that you may read has had many requests in the last few seconds")
		return nil
	}
	return a.PrintTable("REQUESTS/S\tREADS/S\tWRITES/S\tRANGE\tNODES\tKEY",
		func(add func(string, ...any)) {
			for _, k := range h.Keys {
				label := k.Label
				if inHex && k.Keyspace == "" && !k.Truncated {
					label = k.Hex
				}
				add("%s\t%s\t%s\t%s\t%s\t%s", observe.FormatRate(k.Requests),
					observe.FormatRate(k.Reads), observe.FormatRate(k.Writes),
					idCell("r", k.Range), humanize.Nodes(k.Nodes, ","), label)
			}
		})
}

func printRangeLoad(a *cli.App, h *observe.RangeLoad) error {
	rows := slices.DeleteFunc(h.Rows, func(r observe.LoadRow) bool { return r.Mean == 0 })
	if len(rows) == 0 {
		a.Logf("no load in this period, in the ranges that you may read")
		return nil
	}
	slices.SortStableFunc(rows, func(a, b observe.LoadRow) int {
		return cmp.Compare(b.Mean, a.Mean)
	})
	format, unit := observe.FormatRate, strings.ToUpper(h.Metric)+"/S"
	switch h.Metric {
	case observe.MetricBytes:
		format = func(v float64) string { return humanize.Bytes(int64(v)) }
	case observe.MetricCPU:
		format = duration
	}
	header := unit + " NOW\tMEAN\tPEAK\tSINCE " + h.Times[0].Local().Format("15:04") + "\tRANGE\tNODE\tKEYS"
	return a.PrintTable(header, func(add func(string, ...any)) {
		for _, r := range rows {
			add("%s\t%s\t%s\t%s\t%s\t%s\t%s", format(r.Recent), format(r.Mean),
				format(slices.Max(r.Values)), chart(r.Values, h.Max), idCell("r", r.Range),
				idCell("n", r.Node), r.Label)
		}
	})
}

// chart draws values as bars, each of which shows the highest of the values that it covers.
func chart(values []float64, highest float64) string {
	levels := []rune("·▁▂▃▄▅▆▇█")
	var bars []rune
	for part := range slices.Chunk(values, max(1, (len(values)+chartWidth-1)/chartWidth)) {
		bars = append(bars, levels[int(math.Ceil(slices.Max(part)/highest*float64(len(levels)-1)))])
	}
	return string(bars)
}
