package debugcmd

import (
	"context"
	"fmt"
	"strings"

	"github.com/spf13/cobra"

	"github.com/flotilla-kv/flotilla/cmd/internal/cli"
	"github.com/flotilla-kv/flotilla/internal/humanize"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/store"
)

// divergedRecord is the node-local record in which package server marks a node whose data differs
// from that of the other nodes.
const divergedRecord = "diverged"

// checkReport is the output of debug check.
type checkReport struct {
	Node      uint64       `json:"node"`
	ClusterID string       `json:"cluster_id"`
	Tables    int          `json:"tables"`
	Replicas  int          `json:"replicas"`
	Damaged   []fileReport `json:"damaged"`
	// Inconsistent lists the readable replicas whose data does not match their fingerprints.
	Inconsistent []replicaRow `json:"inconsistent"`
	// Diverged says how the node's data differed from that of the other nodes, if it did.
	Diverged string `json:"diverged,omitempty"`
}

// fileReport describes one damaged file and its effects.
type fileReport struct {
	File  string `json:"file"`
	Cause string `json:"cause"`
	// Spans holds the affected keys. They may lack writes if LostWrites is set, and are otherwise
	// unreadable.
	Spans      []span   `json:"spans"`
	Ranges     []uint64 `json:"ranges"`
	LostWrites bool     `json:"lost_writes,omitempty"`
	// Metadata means that records of the node, of replicas or of transactions are unreadable.
	Metadata bool `json:"metadata,omitempty"`
}

func checkCommand(s *session) *cobra.Command {
	return &cobra.Command{
		Use:   "check",
		Short: "Verify all files (exit code 0: intact, 7: damaged)",
		Long: `Verify the checksums of all tables, the journal and the MANIFEST, and compare each replica with
its fingerprint. For each damaged file, list the keys that it affects.`,
		Example: "  flotilla-node debug check --data /var/lib/flotilla/data",
		Args:    cli.ExactArgs(0),
		RunE:    func(cmd *cobra.Command, _ []string) error { return s.run(cmd, s.check) },
	}
}

func (s *session) check(ctx context.Context) error {
	report, err := s.checkStore(ctx)
	if err != nil {
		return err
	}
	if s.json() {
		err = s.PrintJSON(report)
	} else {
		err = s.printf("%s", humanize.Printable(report.text()))
	}
	if err != nil || report.intact() {
		return err
	}
	return fmt.Errorf("%w: if other nodes have its ranges, replace the node; otherwise, flotilla-node debug export saves what is readable", ErrDamaged)
}

func (s *session) checkStore(ctx context.Context) (*checkReport, error) {
	tables, err := s.store.CheckTables(ctx)
	if err != nil {
		return nil, err
	}
	replicas, _, err := s.store.Replicas()
	if err != nil {
		return nil, err
	}
	id := s.store.Identity()
	report := &checkReport{
		Node: uint64(id.Node), ClusterID: fmt.Sprintf("%016x", id.ClusterID), Tables: tables,
		Replicas: len(replicas), Damaged: []fileReport{}, Inconsistent: []replicaRow{},
	}
	for _, r := range replicas {
		// A failed read belongs to a table that is already listed.
		if ok, err := s.store.Consistent(r); !ok && !store.IsDiskError(err) {
			report.Inconsistent = append(report.Inconsistent, replicaRowOf(r))
		}
		if ctx.Err() != nil {
			return nil, ctx.Err()
		}
	}
	why, _ := s.store.Local(divergedRecord) // likewise
	report.Diverged = string(why)
	for _, d := range s.store.Damage() {
		report.Damaged = append(report.Damaged, fileReportOf(d, replicas))
	}
	return report, nil
}

func fileReportOf(d store.Damage, replicas []*store.InspectedReplica) fileReport {
	report := fileReport{
		File: d.File, Cause: d.Cause, LostWrites: d.LostWrites, Spans: []span{}, Ranges: []uint64{},
		Metadata: !d.Unreadable.Intersect(store.Span{End: []byte{kv.SystemPrefix}}).Empty(),
	}
	affected := d.Unreadable.Intersect(allKeys())
	if d.LostWrites {
		affected = allKeys()
	}
	if !affected.Empty() {
		report.Spans = append(report.Spans, spanOf(affected))
	}
	for _, r := range replicas {
		if !affected.Intersect(r.Span()).Empty() {
			report.Ranges = append(report.Ranges, r.Descriptor.GetRangeId())
		}
	}
	return report
}

func (r *checkReport) intact() bool {
	return len(r.Damaged) == 0 && len(r.Inconsistent) == 0 && r.Diverged == ""
}

func (r *checkReport) text() string {
	var b strings.Builder
	for _, f := range r.Damaged {
		fmt.Fprintf(&b, "%s is damaged: %s\n", f.File, f.Cause)
		effect, in := "unreadable", ""
		if f.LostWrites {
			effect = "may lack writes"
		}
		if len(f.Ranges) > 0 {
			in = " in " + listSome(f.Ranges, func(id uint64) string { return fmt.Sprint("r", id) })
		}
		for _, sp := range f.Spans {
			fmt.Fprintf(&b, "  %s: %v%s\n", effect, sp, in)
		}
		if f.Metadata {
			b.WriteString("  unreadable: records of the node, of replicas or of transactions\n")
		} else if len(f.Spans) == 0 {
			b.WriteString("  no current value is affected\n")
		}
	}
	for _, row := range r.Inconsistent {
		fmt.Fprintf(&b, "r%d %v does not match its fingerprint: writes are missing or wrong\n", row.ID, row.span)
	}
	if r.Diverged != "" {
		fmt.Fprintf(&b, "the data has diverged from that of the other nodes: %s\n", r.Diverged)
	}
	state := "OK"
	if !r.intact() {
		state = "DAMAGED"
	}
	fmt.Fprintf(&b, "%s  n%d of cluster %s: %s, %s, %s\n", state, r.Node, r.ClusterID,
		humanize.Plural(r.Tables, "table"), humanize.Plural(r.Replicas, "replica"),
		humanize.Plural(len(r.Damaged), "damaged file"))
	return b.String()
}
