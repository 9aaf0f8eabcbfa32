package clustercmd

import (
	"context"
	"fmt"
	"strings"

	"github.com/spf13/cobra"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/cmd/internal/cli"
	"github.com/flotilla-kv/flotilla/internal/endpoints"
	"github.com/flotilla-kv/flotilla/internal/finding"
	"github.com/flotilla-kv/flotilla/internal/humanize"
	"github.com/flotilla-kv/flotilla/ops"
	"github.com/flotilla-kv/flotilla/ops/health"
)

// StatusCommand returns the status command.
func StatusCommand(a *cli.App) *cobra.Command {
	var leases bool
	cmd := &cobra.Command{
		Use:   "status",
		Short: "Show the cluster's health, problems and nodes",
		Long: `Show the cluster's health, any problems and how to fix them, and the nodes.

--leases adds each node's leases and the node support on which they depend:

  LEASES              ranges whose leader on this node can serve reads without contacting a
                      quorum, out of all ranges that the node leads
  ELECTIONS WON       elections won, including leadership transfers
  STARTED             elections started, excluding leadership transfers
  PROMISES WITHDRAWN  how often the node withdrew its support from another node, by cause: that
                      node went silent, restarted, or went silent while no lease depended on
                      the support (unused)`,
		Args: cli.ExactArgs(0),
		RunE: func(cmd *cobra.Command, _ []string) error {
			return a.WithClient(cmd.Context(), func(ctx context.Context, c *client.Client) error {
				s, err := fetchStatus(ctx, a, c)
				if err != nil {
					return err
				}
				if a.IsJSON() {
					return a.PrintJSON(s)
				}
				if err := printStatus(a, s.Report, s.Traffic); err != nil || !leases {
					return err
				}
				return printSupport(a, s.Report)
			})
		},
	}
	cmd.Flags().BoolVar(&leases, "leases", false, "also show leases and node support")
	return cmd
}

// fetchReport returns the cluster's health, including any split brain among the endpoints.
func fetchReport(
	ctx context.Context, a *cli.App, c *client.Client, support bool,
) (s *health.Report, endpoints []string, err error) {
	if s, err = health.Fetch(ctx, c, support); err != nil {
		return nil, nil, ops.StatusError(err)
	}
	endpoints, _, _ = a.EndpointList() // already validated when c was opened
	s.CheckEndpoints(ctx, c, endpoints, a.ConnectTo)
	return s, endpoints, nil
}

const maxHistoryLines = 3

func printStatus(a *cli.App, s *health.Report, load *traffic) error {
	fmt.Fprintln(a.Stdout, s.Headline())
	for _, f := range s.Findings {
		switch f.Severity {
		case finding.Problem:
			fmt.Fprintf(a.Stdout, "          %s\n", f.Text)
		case finding.Warning:
			fmt.Fprintf(a.Stdout, "warning   %s\n", f.Text)
		case finding.Note: // top shows the patterns in the traffic
		}
	}
	for _, n := range s.Notes {
		fmt.Fprintf(a.Stdout, "note      %s\n", n)
	}
	load.print(a)
	for _, b := range s.Backups {
		fmt.Fprintf(a.Stdout, "backup    %s\n", b.Summary())
	}
	for i, h := range s.HeldHistory {
		if i == maxHistoryLines {
			fmt.Fprintf(a.Stdout, "          and %d more (flotilla status -o json)\n", len(s.HeldHistory)-i)
			break
		}
		fmt.Fprintf(a.Stdout, "history   %s\n", h.Summary())
	}
	if s.PausedBy != "" {
		fmt.Fprintf(a.Stdout, "paused    automatic repairs and moves were paused by %s; flotilla placement resume restarts them\n", s.PausedBy)
	}
	if s.Operators > 0 {
		fmt.Fprintf(a.Stdout, "moving    %s in progress (flotilla placement ops)\n",
			humanize.Plural(s.Operators, "change"))
	}
	if works := s.ServiceSummary(); works != "" {
		fmt.Fprintf(a.Stdout, "          %s\n", works)
	}
	if s.OldestRelease != "" {
		fmt.Fprintf(a.Stdout, "rollback  %s\n",
			rollbackText(s.Nodes, s.OldestRelease, s.ClusterVersion))
	}
	// These sources are not visible on the command line or in the working directory.
	if t, err := a.Target(); err == nil && (t.Context != "" || t.Origin == endpoints.FromLocalNode) {
		fmt.Fprintf(a.Stdout, "cluster   %s, from %s\n",
			humanize.Printable(strings.Join(t.Endpoints, ",")), t.Source)
	}
	if next := s.Advice(); next != "" {
		fmt.Fprintf(a.Stdout, "next      %s\n", next)
	}
	return printNodes(a, s.Nodes)
}

// printSupport prints the lease and support tables.
func printSupport(a *cli.App, s *health.Report) error {
	if len(s.Leases) == 0 {
		return nil
	}
	fmt.Fprintln(a.Stdout)
	err := a.PrintTable("NODE\tLEASES\tELECTIONS WON\tSTARTED\tPROMISES WITHDRAWN",
		func(add func(string, ...any)) {
			for _, l := range s.Leases {
				add("n%d\t%d of %d\t%d\t%d\t%s", l.Node, l.LeasesHeld, l.RangesLed,
					l.ElectionsWon, l.ElectionsStarted, withdrawnText(l))
			}
		})
	if err != nil || len(s.Support) == 0 {
		return err
	}
	fmt.Fprintln(a.Stdout)
	return a.PrintTable("SUPPORT\tBY\tEPOCH\tLEFT\tROUND TRIP\tRANGES\tLAPSES\tWITHDRAWN",
		func(add func(string, ...any)) {
			for _, p := range s.Support {
				left, trip := "none", "-"
				if p.LeftSeconds > 0 {
					left = humanize.Duration(p.LeftSeconds)
				}
				if p.RoundTripSeconds != nil {
					trip = humanize.Duration(*p.RoundTripSeconds)
				}
				add("n%d\tn%d\t%s\t%s\t%s\t%s\t%s\t%s", p.Supports, p.Node, humanize.OrDash(p.Epoch), left,
					trip, countText(p.Ranges), countText(p.Lapses), countText(p.Withdrawals))
			}
		})
}

// withdrawnText returns the PROMISES WITHDRAWN column.
func withdrawnText(l health.Leases) string {
	if l.WithdrawnExpired+l.WithdrawnRestarted+l.WithdrawnUnused == 0 {
		return "none"
	}
	text := fmt.Sprintf("%d silent, %d restarted", l.WithdrawnExpired, l.WithdrawnRestarted)
	if l.WithdrawnUnused > 0 {
		text += fmt.Sprintf(", %d unused", l.WithdrawnUnused)
	}
	return text
}

func countText(n *uint64) string {
	if n == nil {
		return "-"
	}
	return fmt.Sprint(*n)
}
