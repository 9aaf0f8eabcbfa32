package backupcmd

import (
	"bufio"
	"cmp"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"slices"

	"github.com/spf13/cobra"

	"github.com/flotilla-kv/flotilla/backup/format"
	"github.com/flotilla-kv/flotilla/backup/history"
	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/cmd/internal/cli"
	"github.com/flotilla-kv/flotilla/cmd/internal/kvfile"
	model "github.com/flotilla-kv/flotilla/etcd/keyspace"
	"github.com/flotilla-kv/flotilla/internal/ctxtime"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/rows"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

const changesHelp = `Print the changes that a backup holds, ordered by version and then by key. It needs no cluster, so
a slow or stopped consumer costs the nodes nothing, and can resume within the backup's retention.

Each line is a JSON object. A change has the fields of kv watch -o json. A line with "position"
follows whole transactions. Store the position together with their effects, and pass it to --after:
each change then takes effect exactly once. Discard the changes after the last position.

--first-copy begins with {"reset":true} and all existing keys. Without it and without --after, the
output begins where the log does. If any change is missing, the command fails and says why.

After a standby was promoted, the output ends at the promotion's version. Pass that version to
--after-version to list the writes that the promotion lost. The standard error then names the lost
changes of users, and the command fails unless the list is complete. See docs/guide/changes.md.`

const timestampBytes = 8

// feed is one run of flotilla backup changes.
type feed struct {
	app               *cli.App
	target            TargetFlags
	span              cli.SpanFlags
	keyspace, after   string
	afterVersion      uint64
	follow, firstCopy bool

	tail   history.Tail
	prefix []byte // of the internal keys
	out    *bufio.Writer
}

func changesCommand(a *cli.App) *cobra.Command {
	f := &feed{app: a}
	cmd := &cobra.Command{
		Use:   "changes",
		Short: "Print every change in a backup, in version order",
		Long:  changesHelp,
		Example: `  flotilla backup changes --prefix order/ --after 2d
  flotilla backup changes --prefix order/ --first-copy --follow | ./indexer`,
		Args: cli.ExactArgs(0),
		RunE: func(cmd *cobra.Command, _ []string) error {
			if err := f.parse(cmd.Flags().Changed); err != nil {
				return err
			}
			defer limitMemory()()
			err := f.run(cmd.Context())
			if f.follow && cmd.Context().Err() != nil { // an interrupt is the normal way to stop
				return nil
			}
			return err
		},
	}
	f.target.Register(cmd)
	f.span.Register(cmd, "print")
	flags := cmd.Flags()
	flags.StringVar(&f.keyspace, "keyspace", "", "print the keys of this etcd keyspace, instead of native keys")
	flags.StringVar(&f.after, "after", "", "start after a position, a time, or an age such as 2d")
	flags.Uint64Var(&f.afterVersion, "after-version", 0, "start with the changes above this `version`")
	flags.BoolVar(&f.firstCopy, "first-copy", false, "first print the keys that exist at the start (default: the latest state)")
	flags.BoolVarP(&f.follow, "follow", "f", false, "keep printing new changes")
	flags.StringVar(&f.tail.Options.TempDir, "temp-dir", "", "directory in which to sort the backup's log (default $TMPDIR, or /tmp)")
	return cmd
}

func (f *feed) parse(given func(string) bool) error {
	start, end, _, err := f.span.Bounds()
	if err != nil {
		return err
	}
	if err := cli.CheckAfter(given, f.after, f.afterVersion); err != nil {
		return err
	}
	if f.afterVersion != 0 {
		f.after = cli.DecimalString(f.afterVersion)
	}
	f.prefix = []byte{kv.UserPrefix}
	if given("keyspace") {
		if err := kv.CheckKeyspaceName(f.keyspace); err != nil {
			return cli.Usagef("%v", err)
		}
		f.prefix = model.KeyRow(kv.KeyspaceHead(f.keyspace), nil)
	}
	span := format.Span{Start: slices.Concat(f.prefix, start), End: client.PrefixEnd(f.prefix)}
	if len(end) > 0 {
		span.End = slices.Concat(f.prefix, end)
	}
	f.tail.Options.Spans, f.tail.Polls = []format.Span{span}, f.follow
	return checkTempDir(f.tail.Options.TempDir)
}

func (f *feed) run(ctx context.Context) (err error) {
	if f.tail.Backup, err = f.target.Open(ctx); err != nil {
		return err
	}
	f.out = bufio.NewWriterSize(f.app.Stdout, 64<<10)
	if f.after != "" || !f.firstCopy {
		err = f.seek(ctx)
	}
	if err == nil && f.firstCopy {
		err = f.printCopy(ctx)
	} else if err == nil {
		err = cmp.Or(f.checkStart(ctx), f.checkKeyspace(ctx))
	}
	if err != nil {
		return err
	}
	since := f.tail.At
	if err := f.printLog(ctx); err != nil || !f.tail.PastPromotion {
		return err
	}
	return f.finishLosses(ctx, since)
}

func (f *feed) printLog(ctx context.Context) (err error) {
	var key []byte
	byVersion := func(r *rows.Row) {
		key = append(binary.BigEndian.AppendUint64(key[:0], uint64(r.Timestamp)), r.Key...)
		r.Key = key
	}
	for err == nil {
		var chunk *history.Chunk
		switch chunk, err = f.tail.Next(ctx, byVersion); {
		case errors.Is(err, history.ErrPromoted):
			return fmt.Errorf("%w: continue with --first-copy from the new primary's backup", err)
		case history.Ended(err) && !f.tail.PastPromotion:
			return fmt.Errorf("%w; the feed cannot continue without a gap: bring back any missing files, or start again with --first-copy and without --after", err)
		case chunk != nil:
			err = errors.Join(f.printChunk(ctx, chunk), chunk.Close())
		case err != nil || !f.follow:
			return err
		default:
			err = ctxtime.Sleep(ctx, history.PollInterval)
		}
	}
	return err
}

func (f *feed) printCopy(ctx context.Context) error {
	t := &f.tail
	b := t.Backup
	if t.Timeline != 0 {
		b = b.WithTimeline(t.Timeline)
	}
	snapshot, err := history.Locate(ctx, b, cmp.Or(t.At, history.Latest))
	if err != nil {
		return err
	}
	promotions, err := b.Promotions(ctx)
	if err != nil {
		return err
	}
	if at := promotions[snapshot.Timeline]; at != 0 && snapshot.At > at && !t.PastPromotion {
		return fmt.Errorf("%w at version %d: use the new primary's backup", history.ErrPromoted, uint64(at))
	}
	if snapshot.Doubt != "" {
		f.app.Logf("warning: %s", snapshot.Doubt)
	}
	t.Timeline, t.At = snapshot.Timeline, snapshot.At
	if err := f.checkKeyspace(ctx); err != nil {
		return err
	}
	state, err := snapshot.Open(ctx, t.Options)
	if err != nil {
		return err
	}
	fmt.Fprintln(f.out, `{"reset":true}`)
	if err = rows.Each(state.Rows(ctx, t.Options.Spans[0]), f.printRow); err == nil {
		f.printPosition(state.At)
	}
	return errors.Join(err, f.out.Flush(), state.Close())
}

func (f *feed) printChunk(ctx context.Context, c *history.Chunk) error {
	sorted, err := c.Iterate(ctx)
	if err != nil {
		return err
	}
	var last hlc.Timestamp
	err = rows.Each(sorted, func(r rows.Row) error {
		if last != 0 && r.Timestamp != last {
			f.printPosition(last)
		}
		last, r.Key = r.Timestamp, r.Key[timestampBytes:]
		return cmp.Or(f.printRow(r), ctx.Err())
	})
	if err == nil {
		if last != 0 && last != c.End { // so that it does not matter where chunks end
			f.printPosition(last)
		}
		f.printPosition(c.End)
	}
	return cmp.Or(err, f.out.Flush())
}

func (f *feed) printRow(row rows.Row) error {
	if row.Marks.OfLock() { // as in a watch and in the first copy
		return nil
	}
	key, value := row.Key[len(f.prefix):], row.Value
	if f.keyspace != "" && !row.Deleted {
		entry, err := model.Decode(key, value)
		if err != nil {
			return fmt.Errorf("%w: the row of %q cannot be decoded", format.ErrDamaged, key)
		}
		value = entry.Value
	}
	if row.Deleted {
		value = nil
	} else if value == nil {
		value = []byte{}
	}
	r := kvfile.NewRecord(key, value, client.Version(row.Timestamp))
	r.Expires.Time, r.Deleted = kv.ExpiryTime(row.Expiry), row.Deleted
	return kvfile.EncodeRecord(f.out, r)
}
