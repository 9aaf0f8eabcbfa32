package debugcmd

import (
	"context"
	"errors"
	"fmt"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/batchrepr"
	"github.com/spf13/cobra"
	"go.etcd.io/raft/v3/raftpb"

	"github.com/flotilla-kv/flotilla/cmd/internal/cli"
	"github.com/flotilla-kv/flotilla/ranges/logentry"
	"github.com/flotilla-kv/flotilla/store"
	"github.com/flotilla-kv/flotilla/store/mvcc"
)

type logFlags struct {
	rangeID      string
	from         uint64
	keys, values bool
	limit        limit
}

// entryRow is one line of debug log.
type entryRow struct {
	Range  uint64   `json:"range"`
	Index  uint64   `json:"index"`
	Term   uint64   `json:"term"`
	State  string   `json:"state"` // applied, committed or appended
	Kind   string   `json:"kind"`
	Bytes  int      `json:"bytes"`
	Writes []record `json:"writes,omitempty"`
}

func logCommand(s *session) *cobra.Command {
	f := &logFlags{}
	cmd := &cobra.Command{
		Use:   "log [RANGE]",
		Short: "List the entries of the node's Raft logs",
		Long: `List the entries of one Raft log, or of all of them. An entry is applied, committed, or only
appended. An appended entry may have been committed without this node's knowledge.`,
		Example: "  flotilla-node debug log --data /var/lib/flotilla/data r7 --from 1200 --keys",
		Args:    cli.RangeArgs(0, 1),
		RunE: func(cmd *cobra.Command, args []string) error {
			if len(args) > 0 && f.rangeID != "" {
				return cli.Usagef("specify either RANGE or --range, not both")
			}
			if len(args) > 0 {
				f.rangeID = args[0]
			}
			return s.run(cmd, func(ctx context.Context) error { return s.listLogs(ctx, f) })
		},
	}
	fs := cmd.Flags()
	fs.StringVar(&f.rangeID, "range", "", "list only the log of this range, such as r7")
	fs.Uint64Var(&f.from, "from", 0, "begin at this index")
	fs.BoolVar(&f.keys, "keys", false, "list the versions that each entry writes")
	fs.BoolVar(&f.values, "values", false, "like --keys, and print the values")
	fs.Uint64Var(&f.limit.max, "limit", 0, "stop after this many entries (0: no limit)")
	return cmd
}

const entryColumns = "%-7v %-9v %-5v %-10v %-13v %v\n"

func (s *session) listLogs(ctx context.Context, f *logFlags) error {
	replicas, complete, err := s.store.Replicas()
	if f.rangeID != "" {
		replicas, complete = make([]*store.InspectedReplica, 1), true
		replicas[0], err = s.replica(f.rangeID)
	}
	if err == nil && !s.json() {
		err = s.printf(entryColumns, "RANGE", "INDEX", "TERM", "STATE", "KIND", "BYTES")
	}
	for i := 0; i < len(replicas) && err == nil; i++ {
		r := replicas[i]
		next := max(f.from, r.Truncated+1)
		err = s.store.Entries(r, next, func(e *raftpb.Entry) error {
			if err := f.limit.next(ctx); err != nil {
				return err
			}
			complete, next = complete && e.GetIndex() == next, e.GetIndex()+1
			return s.printEntry(f, r, e)
		})
		complete = complete && (err != nil || next > r.Commit)
	}
	switch {
	case err != nil && !errors.Is(err, errLimit):
		return err
	case !complete:
		return s.endListing("some log entries are unreadable")
	}
	return s.endListing("")
}

func (s *session) printEntry(f *logFlags, r *store.InspectedReplica, e *raftpb.Entry) error {
	row := entryRow{
		Range: r.Descriptor.GetRangeId(), Index: e.GetIndex(), Term: e.GetTerm(),
		State: "appended", Bytes: len(e.GetData()),
	}
	if row.Index <= r.Applied.GetIndex() {
		row.State = "applied"
	} else if row.Index <= r.Commit {
		row.State = "committed"
	}
	var batch []byte
	if row.Kind, batch = describeEntry(e); !f.keys && !f.values {
		batch = nil
	}
	if s.json() {
		eachVersion(batch, func(key []byte, v mvcc.Version) {
			row.Writes = append(row.Writes, recordOf(key, v, f.values))
		})
		return s.PrintJSON(row)
	}
	err := s.printf(entryColumns, fmt.Sprint("r", row.Range), row.Index, row.Term, row.State,
		row.Kind, row.Bytes)
	eachVersion(batch, func(key []byte, v mvcc.Version) {
		err = s.printf("\t%s\n", versionText(key, v, f.values))
	})
	return err
}

// describeEntry returns the name of an entry's kind and, for a write, its batch.
func describeEntry(e *raftpb.Entry) (kind string, batch []byte) {
	if e.GetType() != raftpb.EntryNormal {
		return "replicas", nil
	}
	if len(e.GetData()) == 0 {
		return "new-leader", nil
	}
	h, body, err := logentry.Decode(e.GetData())
	if err != nil {
		return "unknown", nil
	}
	if h.Kind == logentry.Write {
		return "write", body
	}
	names := map[logentry.Kind]string{
		logentry.Split: "split", logentry.GCThreshold: "gc-threshold", logentry.Barrier: "barrier",
		logentry.MergeMark: "merge-mark", logentry.Absorb: "absorb", logentry.Mode: "mode",
		logentry.ClosedSpan: "closed-span",
	}
	if name, known := names[h.Kind]; known {
		return name, nil
	}
	return "unknown", nil
}

// eachVersion visits the versions that a batch writes. It skips locks, commit records and the
// removal of old versions.
func eachVersion(batch []byte, visit func(key []byte, v mvcc.Version)) {
	for r := batchrepr.Read(batch); ; {
		kind, engineKey, value, ok, err := r.Next()
		if !ok || err != nil {
			return
		}
		key, ts, isVersion := mvcc.DecodeKey(engineKey)
		if v, err := mvcc.DecodeValue(value); isVersion && err == nil &&
			kind == pebble.InternalKeyKindSet {
			v.Timestamp = ts
			visit(key, v)
		}
	}
}
