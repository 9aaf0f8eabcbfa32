package clustercmd

import (
	"context"
	"fmt"
	"math"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/cmd/internal/cli"
	"github.com/flotilla-kv/flotilla/internal/humanize"
	"github.com/flotilla-kv/flotilla/ops"
	"github.com/flotilla-kv/flotilla/ops/health"
	"github.com/flotilla-kv/flotilla/ops/observe"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// rangeReport is the JSON form of a range. Start and End are for display: quoted keys, or ∞.
// Scripts should use the embedded bounds.
type rangeReport struct {
	ID         uint64          `json:"id"`
	Start      string          `json:"start"`
	End        string          `json:"end"`
	Generation uint64          `json:"generation"`
	Leader     uint64          `json:"leader"` // 0 if unknown, or if the range is dormant
	Replicas   []replicaReport `json:"replicas"`
	SizeBytes  int64           `json:"size_bytes"`
	Keys       int64           `json:"keys"`
	Versions   int64           `json:"versions"`
	// StickyUntil is set if the range's start key comes from a manual split. It is human-readable
	// text that says how long the range is protected from being merged into its left neighbor.
	// StickyUntilMillis is the end of that period in Unix milliseconds, and is absent for a
	// permanent split.
	StickyUntil       string `json:"sticky_until,omitempty"`
	Sticky            bool   `json:"sticky,omitempty"`
	StickyUntilMillis *int64 `json:"sticky_until_unix_ms,omitempty"`
	// Dormant means that the range is idle, and has no leader until it is used. Unavailable is set
	// only for a dormant range, if it cannot elect one.
	Dormant     bool `json:"dormant,omitempty"`
	Unavailable bool `json:"unavailable,omitempty"`
	// HotKeys is set only by ranges show and placement explain.
	HotKeys []observe.HotKey `json:"hot_keys,omitempty"`

	cli.Bounds
}

// replicaReport is the JSON form of a replica. Only ranges show sets the fields after Role.
type replicaReport struct {
	Node        uint64 `json:"node"`
	Replica     uint64 `json:"replica"`
	Role        string `json:"role"`
	RaftState   string `json:"raft_state,omitempty"`
	Term        uint64 `json:"term,omitempty"`
	Commit      uint64 `json:"commit,omitempty"`
	Applied     uint64 `json:"applied,omitempty"`
	FirstIndex  uint64 `json:"first_index,omitempty"`
	LastIndex   uint64 `json:"last_index,omitempty"`
	LogBytes    int64  `json:"log_bytes,omitempty"`
	Fingerprint string `json:"fingerprint,omitempty"`
	Error       string `json:"error,omitempty"`
}

func newRangeReport(i *adminpb.RangeInfo) rangeReport {
	d, s := i.GetDescriptor_(), i.GetStats()
	r := rangeReport{
		ID: d.GetRangeId(), Bounds: cli.BoundsOf(d),
		Start: humanize.Key(d.GetStart()), End: humanize.Key(d.GetEnd()),
		Generation: d.GetGeneration(),
		Leader:     ops.LeaderOf(i), SizeBytes: s.GetKeyBytes() + s.GetValueBytes(),
		Keys: s.GetKeys(), Versions: s.GetVersions(), Replicas: []replicaReport{},
		StickyUntil: stickyText(d.GetStickyUntil()), Sticky: d.GetStickyUntil() != 0,
		Dormant: i.GetDormant(), Unavailable: i.GetDormant() && i.GetLeaderNode() == 0,
	}
	if r.Sticky && d.GetStickyUntil() != math.MaxInt64 {
		r.StickyUntilMillis = new(d.GetStickyUntil())
	}
	if r.System {
		r.Start, r.End = "", ""
	}
	for _, p := range d.GetReplicas() {
		r.Replicas = append(r.Replicas, replicaReport{
			Node: p.GetNodeId(), Replica: p.GetReplicaId(), Role: roleName(p.GetRole()),
		})
	}
	return r
}

// stickyText describes how long a manual split lasts, or returns "" for an automatic split.
func stickyText(millis int64) string {
	switch millis {
	case 0:
		return ""
	case math.MaxInt64:
		return "for ever" // spelling kept for JSON compatibility
	}
	return "until " + time.UnixMilli(millis).UTC().Format(time.RFC3339)
}

func roleName(r metapb.ReplicaRole) string {
	return strings.ToLower(strings.ReplaceAll(
		strings.TrimPrefix(r.String(), "REPLICA_ROLE_"), "_", "-"))
}

// span returns the range's bounds for display.
func (r *rangeReport) span() (start, end string) {
	if r.System {
		return "(system)", "(system)"
	}
	return r.Start, r.End
}

// nodes lists the replicas' nodes, marking the leader with an asterisk.
func (r *rangeReport) nodes() string {
	var all []string
	for _, p := range r.Replicas {
		text := fmt.Sprintf("n%d", p.Node)
		if p.Node == r.Leader {
			text += "*"
		}
		if p.Role != "voter" {
			text += "(" + p.Role + ")"
		}
		all = append(all, text)
	}
	return strings.Join(all, " ")
}

// leaderText returns the LEADER column.
func (r *rangeReport) leaderText() string {
	switch {
	case r.Unavailable:
		return "dormant(unavailable)"
	case r.Dormant:
		return "dormant"
	case r.Leader == 0:
		return "none"
	}
	return fmt.Sprintf("n%d", r.Leader)
}

// RangesCommand returns the ranges command.
func RangesCommand(a *cli.App) *cobra.Command {
	cmd := cli.Group(&cobra.Command{Use: "ranges", Short: "Inspect, split, merge, move and recover ranges"})
	cmd.AddCommand(
		rangesLsCommand(a), rangesShowCommand(a), splitCommand(a), mergeCommand(a),
		transferCommand(a), relocateCommand(a), scatterCommand(a),
	)
	return cmd
}

func rangesLsCommand(a *cli.App) *cobra.Command {
	var s cli.SpanFlags
	cmd := &cobra.Command{
		Use:        "ls",
		SuggestFor: []string{"list"},
		Short:      "List the ranges in key order",
		Long: `List the ranges in key order. LEADER is "dormant" for an idle range that has left memory, and elects
a leader when a request needs one. It is "dormant(unavailable)" if that range cannot elect one.`,
		Args: cli.ExactArgs(0),
		RunE: func(cmd *cobra.Command, _ []string) error {
			start, end, given, err := s.Bounds()
			if err != nil {
				return err
			}
			request := &adminpb.ListRangesRequest{}
			if given {
				request.Start = kv.UserKey(nil, start)
				if request.End = []byte{kv.EndPrefix}; len(end) > 0 {
					request.End = kv.UserKey(nil, end)
				}
			}
			return a.WithClient(cmd.Context(), func(_ context.Context, c *client.Client) error {
				return listRanges(cmd.Context(), a, c, request)
			})
		},
	}
	s.Register(cmd, "")
	return cmd
}

// maxAlignedRows is how many rows ranges ls holds in order to align their columns.
const maxAlignedRows = 100_000

// listRanges prints a table, or one JSON object per line. The timeout applies to each page.
func listRanges(
	ctx context.Context, a *cli.App, c *client.Client, request *adminpb.ListRangesRequest,
) error {
	fetch := func() (*adminpb.ListRangesReply, error) {
		ctx, cancel := context.WithTimeout(ctx, a.Timeout)
		defer cancel()
		return ops.Call(ctx, c, adminpb.AdminClient.ListRanges, request)
	}
	var quorums quorumCheck
	table := a.NewTable("RANGE\tSTART\tEND\tGENERATION\tLEADER\tREPLICAS\tSIZE\tKEYS\tVERSIONS")
	rows := 0
	printRow := func(r rangeReport) error {
		if a.IsJSON() {
			return a.PrintJSON(r)
		}
		start, end := r.span()
		table.Add("r%d\t%s\t%s\t%d\t%s\t%s\t%s\t%d\t%d", r.ID, start, end, r.Generation,
			r.leaderText(), r.nodes(), humanize.Bytes(r.SizeBytes), r.Keys, r.Versions)
		if rows++; rows%maxAlignedRows == 0 {
			return table.Flush()
		}
		return nil
	}
	gaps, err := ops.VisitRanges(ctx, request, fetch, func(page []*adminpb.RangeInfo) error {
		ctx, cancel := context.WithTimeout(ctx, a.Timeout)
		defer cancel()
		quorums.clearLeaders(ctx, c, page)
		for _, i := range page {
			if err := printRow(newRangeReport(i)); err != nil {
				return err
			}
		}
		return nil
	})
	if err != nil {
		return err
	}
	for _, gap := range gaps {
		a.Logf("note   no range is known %s: it has no leader, or its leader has not reported yet", gap)
	}
	if quorums.printNote(a); a.IsJSON() {
		return nil
	}
	return table.Flush()
}

func rangesShowCommand(a *cli.App) *cobra.Command {
	var key string
	var inHex bool
	cmd := &cobra.Command{
		Use:   "show [RANGE]",
		Short: "Show a range and its replicas, by ID or by key",
		Example: `  flotilla ranges show r42
  flotilla ranges show --key user/7`,
		Args: cli.RangeArgs(0, 1),
		RunE: func(cmd *cobra.Command, args []string) (err error) {
			request := &adminpb.ShowRangeRequest{}
			switch {
			case (len(args) == 1) == (key != ""):
				return cli.Usagef("specify either RANGE or --key")
			case key != "":
				at, err := cli.ParseKey(key, inHex)
				if err != nil {
					return err
				}
				request.Key = kv.UserKey(nil, at)
			default:
				if request.RangeId, err = cli.ParseRangeID(args[0]); err != nil {
					return err
				}
			}
			return a.WithClient(cmd.Context(), func(ctx context.Context, c *client.Client) error {
				r, err := ops.Call(ctx, c, adminpb.AdminClient.ShowRange, request)
				if err != nil {
					return err
				}
				var quorums quorumCheck
				quorums.clearLeaders(ctx, c, []*adminpb.RangeInfo{r.GetRange()})
				quorums.printNote(a)
				return printRange(a, r, hotKeysOf(ctx, c, r.GetRange().GetDescriptor_()))
			})
		},
	}
	cmd.Flags().StringVar(&key, "key", "", "show the range that contains this key")
	cli.HexFlag(cmd, &inHex)
	return cmd
}

func printRange(a *cli.App, reply *adminpb.ShowRangeReply, hot []observe.HotKey) error {
	r := newRangeReport(reply.GetRange())
	r.Replicas, r.HotKeys = r.Replicas[:0], hot
	for _, p := range reply.GetReplicas() {
		r.Replicas = append(r.Replicas, replicaReport{
			Node: p.GetNodeId(), Replica: p.GetReplicaId(), Role: p.GetRole(),
			RaftState: p.GetRaftState(), Term: p.GetTerm(), Commit: p.GetCommit(),
			Applied: p.GetApplied(), FirstIndex: p.GetFirstIndex(), LastIndex: p.GetLastIndex(),
			LogBytes: p.GetLogBytes(), Fingerprint: fmt.Sprintf("%016x", p.GetFingerprint()),
			Error: p.GetError(),
		})
	}
	if a.IsJSON() {
		return a.PrintJSON(r)
	}
	start, end := r.span()
	state := "leader " + r.leaderText()
	switch {
	case r.Unavailable:
		state = "dormant and unavailable: it cannot elect a leader"
	case r.Dormant:
		state = "dormant: it elects a leader when a request needs one"
	}
	fmt.Fprintf(a.Stdout, "range       r%d, generation %d, %s\n", r.ID, r.Generation, state)
	fmt.Fprintf(a.Stdout, "keys        from %s to %s\n", start, end)
	fmt.Fprintf(a.Stdout, "holds       %s, %s, %s\n", humanize.Bytes(r.SizeBytes),
		humanize.Plural(r.Keys, "key"), humanize.Plural(r.Versions, "version"))
	if r.StickyUntil != "" {
		fmt.Fprintf(a.Stdout, "split off   by request, not merged into its left neighbor %s\n",
			r.StickyUntil)
	}
	for i := range hot {
		fmt.Fprintf(a.Stdout, "hot key     %s\n", hotKeyText(&hot[i]))
	}
	fmt.Fprintln(a.Stdout)
	return a.PrintTable("NODE\tREPLICA\tROLE\tRAFT\tTERM\tCOMMIT\tAPPLIED\tLOG\tLOG SIZE\tFINGERPRINT",
		func(add func(string, ...any)) {
			for _, p := range r.Replicas {
				if p.Error != "" {
					add("n%d\t%d\t%s\t%s", p.Node, p.Replica, humanize.OrDash(p.Role), p.Error)
					continue
				}
				add("n%d\t%d\t%s\t%s\t%d\t%d\t%d\t%s\t%s\t%s", p.Node, p.Replica, humanize.OrDash(p.Role),
					humanize.OrDash(p.RaftState), p.Term, p.Commit, p.Applied, p.logSpan(),
					humanize.Bytes(p.LogBytes), p.Fingerprint)
			}
		})
}

// quorumCheck finds the listed ranges that have lost their quorum.
type quorumCheck struct {
	fetched      bool
	live         health.Liveness // nil if it is unknown which nodes are live
	listed, lost int
}

// clearLeaders removes the reported leader from each range without a quorum. Only the first call
// queries the nodes' liveness.
func (q *quorumCheck) clearLeaders(
	ctx context.Context, c *client.Client, ranges []*adminpb.RangeInfo,
) {
	if !q.fetched {
		ctx, cancel := context.WithTimeout(ctx, ops.Extend(c, health.ListTimeout))
		defer cancel()
		r, err := ops.Call(ctx, c, adminpb.AdminClient.Status, &adminpb.StatusRequest{})
		if q.fetched = true; err == nil && r.GetRanges() > 0 {
			q.live = health.NewLiveness(r.GetNodes())
		}
	}
	q.listed += len(ranges)
	for _, i := range ranges {
		if q.live != nil && q.live.LacksQuorum(i.GetDescriptor_()) {
			i.LeaderNode = 0
			q.lost++
		}
	}
}

func (q *quorumCheck) printNote(a *cli.App) {
	if q.lost > 0 {
		a.Logf("note   %d of %s cannot serve reads or writes: a majority of their replicas is unreachable",
			q.lost, humanize.Plural(q.listed, "range"))
	}
}

// logSpan describes the indexes in the replica's log. An empty log begins after its last index.
func (p replicaReport) logSpan() string {
	if p.LastIndex < p.FirstIndex {
		return "empty"
	}
	return fmt.Sprintf("%d-%d", p.FirstIndex, p.LastIndex)
}
