package debugcmd

import (
	"context"

	"github.com/spf13/cobra"

	"github.com/flotilla-kv/flotilla/cmd/internal/cli"
	"github.com/flotilla-kv/flotilla/internal/humanize"
	"github.com/flotilla-kv/flotilla/store"
)

// replicaRow is one line of debug ranges.
type replicaRow struct {
	ID uint64 `json:"id"`
	span
	Generation uint64   `json:"generation"`
	Replica    uint64   `json:"replica"`
	Nodes      []uint64 `json:"nodes"`
	Term       uint64   `json:"term"`
	Applied    uint64   `json:"applied"`
	Commit     uint64   `json:"commit"`
	Keys       int64    `json:"keys"`
	SizeBytes  int64    `json:"size_bytes"`
	Diverged   bool     `json:"diverged,omitempty"`
}

func replicaRowOf(r *store.InspectedReplica) replicaRow {
	d, stats := r.Descriptor, r.Applied.GetStats()
	row := replicaRow{
		ID: d.GetRangeId(), span: spanOf(r.Span()), Generation: d.GetGeneration(),
		Replica: uint64(r.Replica), Term: r.Term, Applied: r.Applied.GetIndex(), Commit: r.Commit,
		Keys: stats.GetKeys(), SizeBytes: stats.GetKeyBytes() + stats.GetValueBytes(),
		Diverged: r.Diverged,
	}
	for _, p := range d.GetReplicas() {
		row.Nodes = append(row.Nodes, p.GetNodeId())
	}
	return row
}

func rangesCommand(s *session) *cobra.Command {
	return &cobra.Command{
		Use:     "ranges",
		Short:   "List the node's replicas",
		Example: "  flotilla-node debug ranges --data /var/lib/flotilla/data",
		Args:    cli.ExactArgs(0),
		RunE: func(cmd *cobra.Command, _ []string) error {
			return s.run(cmd, func(context.Context) error { return s.listRanges() })
		},
	}
}

func (s *session) listRanges() error {
	replicas, complete, err := s.store.Replicas()
	if err != nil {
		return err
	}
	if s.json() {
		for i := 0; i < len(replicas) && err == nil; i++ {
			err = s.PrintJSON(replicaRowOf(replicas[i]))
		}
	} else {
		const header = "RANGE\tSTART\tEND\tNODES\tGEN\tTERM\tAPPLIED\tCOMMIT\tKEYS\tSIZE"
		err = s.PrintTable(header, func(add func(string, ...any)) {
			for _, replica := range replicas {
				r, note := replicaRowOf(replica), ""
				if r.Diverged {
					note = " (diverged)"
				}
				add("r%d%s\t%s\t%s\t%s\t%d\t%d\t%d\t%d\t%d\t%s", r.ID, note, r.Start, r.End,
					humanize.Nodes(r.Nodes, ","), r.Generation, r.Term, r.Applied, r.Commit, r.Keys,
					humanize.Bytes(r.SizeBytes))
			}
		})
	}
	switch {
	case err != nil:
		return err
	case !complete:
		return s.endListing("the records of some replicas are unreadable")
	}
	return s.endListing("")
}
