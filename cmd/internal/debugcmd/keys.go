package debugcmd

import (
	"context"
	"errors"

	"github.com/spf13/cobra"

	"github.com/flotilla-kv/flotilla/cmd/internal/cli"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/store"
	"github.com/flotilla-kv/flotilla/store/mvcc"
)

type keysFlags struct {
	span                       cli.SpanFlags
	rangeID                    string
	internal, versions, values bool
	limit                      limit
}

func keysCommand(s *session) *cobra.Command {
	f := &keysFlags{}
	cmd := &cobra.Command{
		Use:   "keys [PREFIX]",
		Short: "List the keys that the node has applied",
		Long: `List the keys that the node has applied. Each line has a quoted key, its version, and the size
of its value. Writes that are only in a Raft log are not listed; see debug log.`,
		Example: "  flotilla-node debug keys --data /var/lib/flotilla/data user/ --values",
		Args:    cli.RangeArgs(0, 1),
		RunE: func(cmd *cobra.Command, args []string) error {
			sp, err := f.keys(args)
			if err != nil {
				return err
			}
			return s.run(cmd, func(ctx context.Context) error { return s.listKeys(ctx, f, sp) })
		},
	}
	f.span.Register(cmd, "")
	fs := cmd.Flags()
	fs.Lookup("hex").Usage = "read PREFIX, --prefix, --start and --end as hex (for binary keys)"
	fs.StringVar(&f.rangeID, "range", "", "list only the keys of this range, such as r7")
	fs.BoolVar(&f.internal, "internal", false, "also list cluster metadata, sessions and etcd keyspaces")
	fs.BoolVar(&f.versions, "versions", false, "list all stored versions, including deletions")
	fs.BoolVar(&f.values, "values", false, "print the values")
	fs.Uint64Var(&f.limit.max, "limit", 0, "stop after this many lines (0: no limit)")
	return cmd
}

// keys returns the span of internal keys that the flags select, before --range applies.
func (f *keysFlags) keys(args []string) (store.Span, error) {
	sp := allKeys()
	if err := f.span.Argument(args); err != nil {
		return sp, err
	}
	start, end, given, err := f.span.Bounds()
	switch {
	case err != nil:
		return sp, err
	case given && f.internal:
		return sp, cli.Usagef("--internal cannot be combined with a prefix or bounds, which select user keys: use --range instead")
	case !given && (f.internal || f.rangeID != ""):
		return sp, nil
	}
	if sp.Start = kv.UserKey(nil, start); len(end) > 0 {
		sp.End = kv.UserKey(nil, end)
	}
	if sp.Empty() {
		return sp, cli.Usagef("--start must be less than --end")
	}
	return sp, nil
}

func (s *session) listKeys(ctx context.Context, f *keysFlags, sp store.Span) error {
	if f.rangeID != "" {
		r, err := s.replica(f.rangeID)
		if err != nil {
			return err
		}
		sp = sp.Intersect(r.Span())
	}
	unreadable, err := s.store.Versions(sp, f.versions, func(key []byte, v mvcc.Version) error {
		if v.Tombstone && !f.versions {
			return ctx.Err()
		}
		if err := f.limit.next(ctx); err != nil {
			return err
		}
		if s.json() {
			return s.PrintJSON(recordOf(key, v, f.values))
		}
		return s.printf("%s\n", versionText(key, v, f.values))
	})
	switch {
	case err != nil && !errors.Is(err, errLimit):
		return err
	case len(unreadable) > 0:
		return s.endListing("cannot read " + listSome(unreadable, func(sp store.Span) string {
			return spanOf(sp).String()
		}))
	}
	return s.endListing("")
}
