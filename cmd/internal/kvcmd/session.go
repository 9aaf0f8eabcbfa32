package kvcmd

import (
	"context"
	"errors"
	"math"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/cmd/internal/cli"
	"github.com/flotilla-kv/flotilla/internal/humanize"
)

// sessionReport is the JSON form of a session.
type sessionReport struct {
	ID         string    `json:"id"`
	Name       string    `json:"name"`
	TTLSeconds float64   `json:"ttl_seconds"`
	Began      time.Time `json:"began"`
	Keys       int       `json:"keys"`
}

// SessionCommand returns the session command.
func SessionCommand(a *cli.App) *cobra.Command {
	cmd := cli.Group(&cobra.Command{
		Use: "session", Short: "List and end client sessions, which own locks and other ephemeral keys",
	})
	cmd.AddCommand(sessionLsCommand(a), sessionEndCommand(a))
	return cmd
}

func sessionLsCommand(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use:   "ls",
		Short: "List sessions with their name, TTL, start time and number of keys",
		Long: `List the sessions. TTL is how long a session survives after its client's last keep-alive. KEYS is
the number of keys attached to it. They are deleted when the session ends, unless they have been
overwritten since.`,
		Args: cli.ExactArgs(0),
		RunE: func(cmd *cobra.Command, _ []string) error {
			return a.WithClient(cmd.Context(), func(ctx context.Context, c *client.Client) error {
				all := []sessionReport{}
				for s, err := range c.Sessions(ctx) {
					if errors.Is(err, client.ErrDenied) {
						return &client.Error{
							Verb: "list sessions", Kind: client.ErrDenied,
							Detail: `this is for cluster administrators: "flotilla locks" shows the sessions of the locks that you may read`,
						}
					} else if err != nil {
						return err
					}
					all = append(all, sessionReport{
						ID: s.ID.String(), Name: s.Name, TTLSeconds: s.TTL.Seconds(),
						Began: s.Began.UTC(), Keys: s.Keys,
					})
				}
				if a.IsJSON() {
					return a.PrintJSON(all)
				}
				inOneLine := strings.NewReplacer("\n", `\n`, "\t", `\t`)
				return a.PrintTable("SESSION\tNAME\tTTL\tBEGAN\tKEYS", func(add func(string, ...any)) {
					for _, s := range all {
						add("%s\t%s\t%gs\t%s\t%d", s.ID, humanize.Printable(inOneLine.Replace(s.Name)), s.TTLSeconds,
							s.Began.Local().Format(time.DateTime), s.Keys)
					}
				})
			})
		},
	}
}

func sessionEndCommand(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use:   "end SESSION...",
		Short: "End sessions immediately and delete their attached keys",
		Long: `End sessions immediately, as if their clients had closed them. Use this when an unresponsive client
holds a lock and you cannot wait for its TTL to expire. The client finds out at its next keep-alive,
and may keep working until then. The exit code is 3 if a session does not exist.`,
		Example: `  flotilla session ls
  flotilla session end 252d1eeaa6d86586`,
		Args: cli.RangeArgs(1, math.MaxInt),
		RunE: func(cmd *cobra.Command, args []string) error {
			ids, err := parseSessionIDs(args)
			if err != nil {
				return err
			}
			return a.WithClient(cmd.Context(), func(ctx context.Context, c *client.Client) error {
				var missing []error
				for _, id := range ids {
					found, err := c.EndSession(ctx, id)
					if err != nil {
						return err
					}
					if !found {
						missing = append(missing, &client.Error{
							Verb: "end session " + id.String(), Kind: client.ErrNotFound,
						})
						continue
					}
					a.Logf("OK  session %s has ended", id)
				}
				return errors.Join(missing...)
			})
		},
	}
}

func parseSessionIDs(args []string) (ids []client.SessionID, err error) {
	for _, text := range args {
		id, err := strconv.ParseUint(strings.TrimPrefix(strings.ToLower(text), "0x"), 16, 64)
		if err != nil || id == 0 {
			return nil, cli.Usagef("invalid session ID %q (example: 252d1eeaa6d86586): run flotilla session ls to list sessions", text)
		}
		ids = append(ids, client.SessionID(id))
	}
	return ids, nil
}
