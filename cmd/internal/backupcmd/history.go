package backupcmd

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/flotilla-kv/flotilla/backup/format"
	"github.com/flotilla-kv/flotilla/backup/history"
	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/cmd/internal/cli"
	"github.com/flotilla-kv/flotilla/cmd/internal/kvfile"
	"github.com/flotilla-kv/flotilla/etcd/keyspace"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/humanize"
	"github.com/flotilla-kv/flotilla/internal/rows"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// maxShownValue is how many bytes of a value the table shows.
const maxShownValue = 80

// keyHistory holds the flags and state of backup history.
type keyHistory struct {
	app             *cli.App
	keyspace, since string
	limit           int
	hex, prefix     bool

	key, internalKey []byte
	from             hlc.Timestamp
}

func historyCommand(a *cli.App) *cobra.Command {
	var flags TargetFlags
	h := &keyHistory{app: a}
	cmd := &cobra.Command{
		Use:   "history KEY",
		Short: "Show when a key changed (exit code 3 if the backup has no version of it)",
		Long: `Print the versions of a key that a backup holds, newest first, including deletions. To undo a
change, restore the moment before it: pass its version minus one to flotilla restore --at.

That is not enough for a deleted prefix, whose keys are deleted page by page. With --prefix, the
command lists the deletions of keys that begin with KEY, each with the moment before its first
page. Neighboring spans that were deleted in key order within an hour count as one deletion.

The command needs no cluster. It reads the log from its end, which takes long for a key that has
rarely changed; --since shortens it. The table abbreviates values, and -o json prints them whole.`,
		Example: `  flotilla backup history user/7
  flotilla backup history user/7 --since 2h -o json
  flotilla backup history --prefix user/
  flotilla backup history --keyspace k8s /registry/namespaces/shop`,
		Args: cli.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			if err := h.parse(cmd, args[0]); err != nil {
				return err
			}
			b, err := flags.OpenForReading(cmd.Context(), a)
			if err != nil {
				return err
			}
			return h.run(cmd.Context(), b)
		},
	}
	flags.Register(cmd)
	cmd.Flags().StringVar(&h.keyspace, "keyspace", "", "look for the key in this etcd keyspace")
	cmd.Flags().StringVar(&h.since, "since", "",
		"ignore versions before this: a version, a time such as 09:30, or an age such as 2h")
	cmd.Flags().IntVar(&h.limit, "limit", 20, "the most versions to print; 0 prints all")
	cmd.Flags().BoolVar(&h.prefix, "prefix", false, "list the deletions of the keys that begin with KEY")
	cli.HexFlag(cmd, &h.hex)
	return cmd
}

func (h *keyHistory) parse(cmd *cobra.Command, text string) (err error) {
	if h.key, err = cli.ParseKey(text, h.hex); err != nil {
		return err
	}
	h.internalKey = kv.UserKey(nil, h.key)
	if cmd.Flags().Changed("keyspace") {
		if err := kv.CheckKeyspaceName(h.keyspace); err != nil {
			return cli.Usagef("%v", err)
		}
		h.internalKey = keyspace.KeyRow(kv.KeyspaceHead(h.keyspace), h.key)
	}
	if h.limit < 0 {
		return cli.Usagef("--limit %d: the limit must not be negative", h.limit)
	}
	if h.since != "" {
		if h.from, err = cli.ParseTimestamp(h.since, time.Now()); err != nil {
			return cli.Usagef("%s", strings.Replace(err.Error(), "--at", "--since", 1))
		}
	}
	return nil
}

func (h *keyHistory) run(ctx context.Context, b *format.Backup) error {
	c, err := history.Load(ctx, b)
	if err != nil {
		return err
	}
	if h.prefix {
		return h.listDeletions(ctx, b, c)
	}
	damage := firstDamage(c, h.from)
	count, deleted, searched := 0, false, h.from
	for row, err := range c.Versions(ctx, b, h.internalKey, h.from) {
		if errors.Is(err, format.ErrDamaged) {
			damage = cmp.Or(damage, err)
			continue
		}
		if deleted = deleted || row.Deleted; err == nil {
			err = h.print(row, count == 0)
		}
		if err != nil {
			return err
		}
		if count++; count == h.limit {
			h.app.Logf("stopped after %s; --limit 0 prints all", humanize.Plural(count, "version"))
			searched = row.Timestamp
			break
		}
	}
	if deleted && h.keyspace == "" && !h.app.IsJSON() {
		h.app.Logf("note: to undo the deletion of a whole prefix, take the moment from flotilla backup history --prefix")
	}
	switch damage = cmp.Or(damage, gapAfter(c, searched)); {
	case damage != nil && count == 0:
		return fmt.Errorf("cannot tell whether %q has a version: %w", h.key, damage)
	case damage != nil:
		return fmt.Errorf("this list may be incomplete: %w", damage)
	case count == 0:
		return fmt.Errorf("%w: the backup has no version of %q in the searched period",
			client.ErrNotFound, h.key)
	}
	return nil
}

// firstDamage returns a missing object that could hide versions after a timestamp, or nil.
func firstDamage(c *history.Catalog, from hlc.Timestamp) error {
	for _, t := range c.Timelines {
		if damage := t.Damage(); len(damage) > 0 && t.Checkpoint >= from {
			return damage[0]
		}
	}
	return nil
}

// gapAfter returns an error if the backup lacks the changes of a period after a timestamp.
func gapAfter(c *history.Catalog, from hlc.Timestamp) error {
	in := c.Intervals()
	if len(in) == 0 {
		return nil
	}
	last := in[len(in)-1]
	resumes := last.From
	if newest := c.Timelines[len(c.Timelines)-1].ID; newest != last.Timeline {
		resumes = hlc.Timestamp(newest) // it has no base backup yet
	} else if len(in) == 1 {
		return nil
	}
	if from >= resumes {
		return nil
	}
	return fmt.Errorf("the backup has gaps, which flotilla backup ls shows; --since %d searches only after them", uint64(resumes))
}

// print writes one version at once, because the next may take long to find.
func (h *keyHistory) print(row rows.Row, first bool) error {
	value, revision := row.Value, int64(0)
	if h.keyspace != "" && !row.Deleted {
		decoded, err := keyspace.Decode(h.key, row.Value)
		if err != nil {
			return fmt.Errorf("version %d: %w", row.Timestamp, err)
		}
		value, revision = decoded.Value, decoded.ModRevision
	}
	if value == nil && !row.Deleted {
		value = []byte{}
	}
	at := time.UnixMilli(row.Timestamp.Wall())
	if h.app.IsJSON() {
		r := kvfile.NewRecord(h.key, value, client.Version(row.Timestamp))
		r.Deleted, r.Expires.Time = row.Deleted, kv.ExpiryTime(row.Expiry)
		return h.app.PrintJSON(struct {
			kvfile.Record
			Time     time.Time `json:"time"`
			Revision int64     `json:"mod_revision,omitempty"`
		}{r, at.UTC(), revision})
	}
	if first {
		fmt.Fprintf(h.app.Stdout, "%-23s  %-18s  VALUE\n", "TIME", "VERSION")
	}
	text := strconv.Quote(string(value[:min(len(value), maxShownValue)]))
	if row.Deleted {
		text = "(deleted)"
	} else if len(value) > maxShownValue {
		text += "... (" + humanize.Bytes(int64(len(value))) + ")"
	}
	if revision != 0 {
		text += fmt.Sprintf(" at revision %d", revision)
	}
	_, err := fmt.Fprintf(h.app.Stdout, "%s  %-18d  %s\n",
		at.Format(time.DateTime+".000"), row.Timestamp, text)
	return err
}
