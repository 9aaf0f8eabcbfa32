package kvcmd

import (
	"cmp"
	"context"
	"errors"
	"math"
	"slices"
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
			return a.WithProgress(cmd.Context(), func(
				ctx context.Context, c *client.Client, keepAlive func(),
			) error {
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
					keepAlive()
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
and may keep working until then. Only an administrator may end the session of another user. The exit
code is 3 if a session does not exist.

SESSION is hexadecimal, as flotilla session ls prints it, or decimal, as the public API does.`,
		Example: `  flotilla session ls
  flotilla session end 252d1eeaa6d86586`,
		Args: cli.RangeArgs(1, math.MaxInt),
		RunE: func(cmd *cobra.Command, args []string) error {
			ids, err := parseSessionIDs(args)
			if err != nil {
				return err
			}
			return a.WithProgress(cmd.Context(), func(
				ctx context.Context, c *client.Client, keepAlive func(),
			) error {
				return endSessions(ctx, a, c, keepAlive, args, ids)
			})
		},
	}
}

// endSessions ends the sessions that args name. ids has the readings of each argument.
func endSessions(
	ctx context.Context, a *cli.App, c *client.Client, keepAlive func(),
	args []string, ids [][]client.SessionID,
) error {
	var missing []error
	for some := range slices.Chunk(ids, argsInFlight) {
		ended, errs := inParallel(some, func(either []client.SessionID) (client.SessionID, error) {
			defer keepAlive()
			return endFirst(ctx, c, either)
		})
		for i, id := range ended {
			switch {
			case errs[i] != nil:
			case id == 0:
				missing = append(missing, &client.Error{
					Verb: "end session " + args[i], Kind: client.ErrNotFound,
				})
			default:
				a.Logf("OK  session %s has ended", id)
			}
		}
		if err := cmp.Or(errs...); err != nil {
			return err
		}
		args = args[len(some):]
	}
	return errors.Join(missing...)
}

// endFirst ends the first session that exists and returns it, or 0 if none does.
func endFirst(
	ctx context.Context, c *client.Client, ids []client.SessionID,
) (client.SessionID, error) {
	for _, id := range ids {
		found, err := c.EndSession(ctx, id)
		if found || err != nil {
			return id, err
		}
	}
	return 0, nil
}

// parseSessionIDs returns the IDs that each argument may mean: up to 16 digits are valid both as
// hexadecimal and as decimal. IDs are random 64-bit numbers, so at most one of the two exists.
func parseSessionIDs(args []string) ([][]client.SessionID, error) {
	ids := make([][]client.SessionID, len(args))
	for i, text := range args {
		add := func(id uint64, err error) {
			if err == nil && id != 0 {
				ids[i] = append(ids[i], client.SessionID(id))
			}
		}
		add(strconv.ParseUint(strings.TrimPrefix(strings.ToLower(text), "0x"), 16, 64))
		add(strconv.ParseUint(text, 10, 64))
		if ids[i] == nil {
			return nil, cli.Usagef("invalid session ID %q (example: 252d1eeaa6d86586): run flotilla session ls to list sessions", text)
		}
	}
	return ids, nil
}
