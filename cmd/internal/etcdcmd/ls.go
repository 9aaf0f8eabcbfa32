package etcdcmd

import (
	"bytes"
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/cmd/internal/cli"
	"github.com/flotilla-kv/flotilla/internal/ctxtime"
	"github.com/flotilla-kv/flotilla/internal/humanize"
	"github.com/flotilla-kv/flotilla/ops"
	"github.com/flotilla-kv/flotilla/ops/keyspaces"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

func lsCommand(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use:        "ls",
		SuggestFor: []string{"list"},
		Short:      "List keyspaces with their range, revision and size, including history",
		Args:       cli.ExactArgs(0),
		RunE: func(cmd *cobra.Command, _ []string) error {
			ctx := ops.PrefetchKeyspaces(cmd.Context())
			return a.WithClient(ctx, func(ctx context.Context, c *client.Client) error {
				all, err := keyspaces.Summarize(ctx, c)
				if err != nil {
					return err
				}
				if a.IsJSON() {
					return a.PrintJSON(all)
				}
				return a.PrintTable("KEYSPACE\tRANGE\tREVISION\tSIZE\tQUOTA\tKEEPS\tSTATE", func(add func(string, ...any)) {
					for _, s := range all {
						state := "ok"
						switch {
						case s.Migrating:
							state = "migrating"
						case s.Loading:
							state = "loading"
						case s.Full:
							state = "full"
						}
						quota, keep := "-", "-"
						if s.Quota > 0 {
							quota = humanize.Bytes(s.Quota)
						}
						if s.Keep > 0 {
							keep = (time.Duration(s.Keep) * time.Second).String()
						}
						if s.KeepRevisions > 0 { // one word, like the other columns
							keep = strings.TrimPrefix(fmt.Sprintf("%s,%drev", keep, s.KeepRevisions), "-,")
						}
						add("%s\tr%d\t%d\t%s\t%s\t%s\t%s", s.Name, s.Range, s.Revision,
							humanize.Bytes(s.Bytes), quota, keep, state)
					}
				})
			})
		},
	}
}

const (
	// listedTimeout bounds the wait for a new keyspace to be listed.
	listedTimeout = 5 * time.Second
	listedPoll    = 20 * time.Millisecond
)

// awaitListed waits until "etcd ls" shows a newly created keyspace. The list comes from the
// placement driver, which learns of the new range only when the range's leader next reports.
func (k keyspaceClient) awaitListed(ctx context.Context) {
	request := &adminpb.ListRangesRequest{Start: k.head, End: kv.KeyspaceEnd(k.head)}
	awaitRange(ctx, k.head, func(ctx context.Context) (*adminpb.ListRangesReply, error) {
		return ops.Call(ctx, k.c, adminpb.AdminClient.ListRanges, request)
	})
}

// awaitRange polls list until it returns a range that begins at start. It gives up silently on an
// error or after listedTimeout, because the keyspace works even if the placement driver is down or
// the user lacks permission to list ranges.
func awaitRange(
	ctx context.Context, start []byte, list func(context.Context) (*adminpb.ListRangesReply, error),
) {
	ctx, cancel := context.WithTimeout(ctx, listedTimeout)
	defer cancel()
	for {
		reply, err := list(ctx)
		if err != nil || slices.ContainsFunc(reply.GetRanges(), func(r *adminpb.RangeInfo) bool {
			return bytes.Equal(r.GetDescriptor_().GetStart(), start)
		}) {
			return
		}
		if ctxtime.Sleep(ctx, listedPoll) != nil {
			return
		}
	}
}
