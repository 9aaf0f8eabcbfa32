package debugcmd

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"iter"
	"math"
	"strings"

	"github.com/spf13/cobra"

	"github.com/flotilla-kv/flotilla/backup/format"
	"github.com/flotilla-kv/flotilla/backup/target"
	"github.com/flotilla-kv/flotilla/cmd/internal/cli"
	"github.com/flotilla-kv/flotilla/internal/humanize"
	"github.com/flotilla-kv/flotilla/internal/rows"
	"github.com/flotilla-kv/flotilla/placement/meta"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/store"
	"github.com/flotilla-kv/flotilla/store/mvcc"
)

// unknownCluster stands in for the cluster ID of a store that has lost all its identity records.
const unknownCluster = math.MaxUint64

// exportReport is the output of debug export.
type exportReport struct {
	Backup string `json:"backup"`
	Rows   int64  `json:"rows"`
	Bytes  int64  `json:"bytes"`
	// Missing lists the spans that the backup lacks, and Incomplete those that may lack writes.
	Missing    []spanNote `json:"missing"`
	Incomplete []spanNote `json:"incomplete"`
	// UnresolvedLocks counts the transactional writes that were left out, because this node does
	// not know whether they were committed.
	UnresolvedLocks int `json:"unresolved_locks"`
}

type spanNote struct {
	span
	Reason string `json:"reason"`
}

func exportCommand(s *session) *cobra.Command {
	var out string
	cmd := &cobra.Command{
		Use:   "export DIR",
		Short: "Write what is readable as a backup",
		Long: `Write the node's readable data to a new directory, as an unencrypted backup for flotilla restore.
List the spans that are unreadable or not on this node.

This is the last resort. Each replica is exported as far as its log reaches, which may be behind
the other nodes, so a transaction over several ranges may be incomplete.`,
		Example: "  flotilla-node debug export --data /var/lib/flotilla/data rescue",
		Args:    cli.RangeArgs(0, 1),
		RunE: func(cmd *cobra.Command, args []string) error {
			if (out == "") == (len(args) == 0) {
				return cli.Usagef("specify one new directory for the backup: %s --data DATA DIR", cmd.CommandPath())
			}
			dir, err := target.OpenDir(out + strings.Join(args, ""))
			if err != nil {
				return cli.Usagef("%v", err)
			}
			return s.run(cmd, func(ctx context.Context) error { return s.export(ctx, dir) })
		},
	}
	cmd.Flags().StringVar(&out, "out", "", "the directory for the backup, instead of DIR")
	return cmd
}

func (s *session) export(ctx context.Context, dir *target.Dir) error {
	if cli.Within(dir.String(), s.data) {
		return cli.Usagef("%s is inside the data directory, which must not change: choose another place, preferably on another disk", dir)
	}
	if err := format.CheckEmpty(ctx, dir); err != nil {
		return err
	}
	plan, err := planExport(ctx, s.store)
	if err != nil {
		return err
	}
	if len(plan.readable) == 0 {
		return s.endListing("no data is readable, so there is nothing to export")
	}
	cluster := format.ClusterID(cmp.Or(s.store.Identity().ClusterID, unknownCluster))
	b, err := format.Init(ctx, dir, format.Config{Cluster: cluster})
	if err != nil {
		return err
	}
	report := &plan.report
	report.Backup = dir.String()
	if err := s.writeBase(ctx, b, plan); err != nil {
		return fmt.Errorf("%w; remove the incomplete backup in %s before you try again", err, dir)
	}
	if s.json() {
		err = s.PrintJSON(report)
	} else {
		err = s.printf("%s", humanize.Printable(report.text()))
	}
	return cmp.Or(err, s.endListing(""))
}

// writeBase writes the readable spans, and marks the keys between them as missing.
func (s *session) writeBase(ctx context.Context, b *format.Backup, plan *exportPlan) error {
	timeline := format.Timeline(plan.at)
	var parts []format.Part
	next := allKeys().Start
	skipTo := func(key []byte) {
		if sp := (format.Span{Start: next, End: key}); !sp.IsEmpty() {
			parts = append(parts, format.Part{Span: sp, Timestamp: plan.at, Missing: true})
		}
	}
	for _, sp := range plan.readable {
		skipTo(sp.Start)
		it := liveRows(ctx, s.store, sp)
		written, err := b.WriteParts(ctx, timeline, format.Span(sp), plan.at, it)
		if err := cmp.Or(err, it.Close()); err != nil {
			return err
		}
		parts, next = append(parts, written...), sp.End
	}
	skipTo(allKeys().End)
	for _, p := range parts {
		plan.report.Rows += p.Rows
		plan.report.Bytes += p.Bytes
	}
	_, err := b.WriteBase(ctx, timeline, parts)
	return err
}

// backedUp reports whether backups hold a key. Of the cluster's metadata, they have only the
// placement rules, the quotas and the access list.
func backedUp(key []byte) bool {
	return key[0] != kv.SystemPrefix && !kv.IsRequestRecord(key) || meta.IsBackedUp(key)
}

// rowIterator implements rows.Iterator with iter.Pull2.
type rowIterator struct {
	next func() (rows.Row, error, bool)
	stop func()
}

// Next implements rows.Iterator.
func (it rowIterator) Next() (rows.Row, error) {
	row, err, ok := it.next()
	if !ok {
		return row, io.EOF
	}
	return row, err
}

// Close implements rows.Iterator.
func (it rowIterator) Close() error {
	it.stop()
	return nil
}

// liveRows returns the current values of a span that was found to be readable.
func liveRows(ctx context.Context, in *store.Inspection, sp store.Span) rows.Iterator {
	next, stop := iter.Pull2(func(yield func(rows.Row, error) bool) {
		unreadable, err := in.Versions(sp, false, func(key []byte, v mvcc.Version) error {
			row := rows.Row{Key: key, Value: v.Value, Timestamp: v.Timestamp, Expiry: v.Expiry}
			row.Marks = v.Marks
			if !v.Tombstone && backedUp(key) && !yield(row, nil) {
				return errLimit
			}
			return ctx.Err()
		})
		if err == nil && len(unreadable) > 0 {
			err = fmt.Errorf("%v has become unreadable: the disk is failing, so export from a copy of the data directory", spanOf(unreadable[0]))
		}
		if err != nil && !errors.Is(err, errLimit) {
			yield(rows.Row{}, err)
		}
	})
	return rowIterator{next, stop}
}

func (r *exportReport) text() string {
	var b strings.Builder
	for _, n := range r.Missing {
		fmt.Fprintf(&b, "missing     %v: %s\n", n.span, n.Reason)
	}
	for _, n := range r.Incomplete {
		fmt.Fprintf(&b, "incomplete  %v: %s\n", n.span, n.Reason)
	}
	if r.UnresolvedLocks > 0 {
		fmt.Fprintf(&b, "left out    %s of transactions whose outcome this node does not know\n",
			humanize.Plural(r.UnresolvedLocks, "write"))
	}
	state := "OK"
	if len(r.Missing)+len(r.Incomplete)+r.UnresolvedLocks > 0 {
		state = "PARTIAL"
	}
	fmt.Fprintf(&b, "%s  %s (%s) exported to %s, which is not encrypted\n", state,
		humanize.Plural(r.Rows, "row"), humanize.Bytes(r.Bytes), r.Backup)
	return b.String()
}
