package recovercmd

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"

	"github.com/spf13/cobra"

	"github.com/flotilla-kv/flotilla/backup/restore"
	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/cmd/internal/cli"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/internal/signal"
	"github.com/flotilla-kv/flotilla/ops"
	"github.com/flotilla-kv/flotilla/ops/mode"
	"github.com/flotilla-kv/flotilla/ops/replicas"
	"github.com/flotilla-kv/flotilla/ops/sessions"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
)

const rangeHelp = `Recover a range that has diverged or lost its quorum, by keeping the replica on one node. The
command first saves any newer data from the other replicas to files named rRANGE-nNODE, with
these extensions:

  .jsonl         newer values, in a format that kv import reads
  .deleted       deleted keys, one per line in hex, for kv del --hex
  .unsure.jsonl  old values of keys that the kept replica lacks; it either never had
                 them or deleted them long ago
  .ephemeral     keys that are attached to a session
  .maybe-ephemeral
                 keys that may be, where the records of sessions leave that open
  .etcd          keys in etcd keyspaces
  .records       users, rules, sessions, etcd leases and unresolved transactions

All but .deleted have one JSON object per line. Review the files before you restore anything from
them, because the keys may have been written again since.

The cluster then replaces the other replicas with copies of the kept one. An unreachable node
keeps its replica: run the same command again when the node is back. If splits or merges after a
disk rollback have left overlapping ranges, the command recovers all of them together.

For lost nodes, prefer flotilla recover, which states what may be lost, chooses the best replica
of each range, and can use a backup. This command acts at once, and ignores the backup.
To use it anyway, list the nodes whose data is permanently lost in --gone. The command
decommissions them. Never restart them with their old data: if they cannot reach this cluster,
the result is a split brain, in which two clusters both accept writes. --all selects every
leaderless range that has a replica on NODE.`

// RecoverCommand returns the ranges recover command.
func RecoverCommand(a *cli.App) *cobra.Command {
	var keep, saveDir string
	var gone []string
	var all bool
	cmd := &cobra.Command{
		Use:        "recover RANGE --keep NODE",
		SuggestFor: []string{"settle"},
		Short:      "Recover a range from one node's replica after divergence or loss of quorum",
		Long:       rangeHelp,
		Example: `  flotilla ranges recover r7 --keep n3
  flotilla kv import --format jsonl r7-n1.jsonl`,
		Args: cli.RangeArgs(0, 1),
		RunE: func(cmd *cobra.Command, args []string) (err error) {
			s := rangeRecovery{app: a, saveDir: saveDir, done: map[uint64]bool{}}
			if len(args) == 1 == all {
				return cli.Usagef("specify either a RANGE or --all")
			}
			if len(args) == 1 {
				if s.id, err = cli.ParseRangeID(args[0]); err != nil {
					return err
				}
			}
			if keep == "" {
				return cli.Usagef("--keep is required: name the node whose replica to keep (flotilla ranges diverged RANGE compares the replicas)")
			}
			if s.keep, err = cli.ParseNodeID(keep); err != nil {
				return err
			}
			if s.gone, err = cli.ParseNodeIDs(gone); err != nil {
				return err
			}
			return a.WithProgress(cmd.Context(), func(
				ctx context.Context, c *client.Client, keepAlive func(),
			) error {
				s.conn, s.keepAlive = ops.Conn{Client: c}, keepAlive
				if err := s.run(ctx); err != nil {
					return err
				}
				s.restoreMode(ctx)
				return nil
			})
		},
	}
	cmd.Flags().BoolVar(&all, "all", false, "recover every leaderless range that has a replica on the --keep node")
	cmd.Flags().StringSliceVar(&gone, "gone", nil,
		"nodes whose data is permanently lost; they will be decommissioned")
	cmd.Flags().StringVar(&keep, "keep", "", "node whose replica to keep")
	cmd.Flags().StringVar(&saveDir, "save", ".", "directory in which to save newer data from the other replicas")
	return cmd
}

// rangeRecovery is one run of ranges recover.
type rangeRecovery struct {
	app       *cli.App
	conn      ops.Conn // has no timeout, because keepAlive extends the context
	keepAlive func()
	id        uint64 // range ID; 0 with --all
	keep      uint64
	gone      []uint64
	saveDir   string
	done      map[uint64]bool // ranges recovered so far

	attached *sessions.Index // has the attachments in all histories of the sessions
	// sessionReplicas were read into attached, and are ordered by start key.
	sessionReplicas []*adminpb.RangeCopy
	sessionsLoaded  bool
	loading         signal.Mutex // held by loadSessions
	warning         sync.Mutex   // held by warnf
}

// restoreMode gives the recovered ranges the cluster's mode, if it has one, and its closed
// prefixes. That fails while other ranges are unavailable, and the recovery of the last one then
// does it.
func (s *rangeRecovery) restoreMode(ctx context.Context) {
	if len(s.done) == 0 {
		return
	}
	s.keepAlive()
	c := ops.Conn{Client: s.conn.Client, Timeout: s.app.Timeout / 2}
	current := mode.New(c)
	defer current.Drop() // a shell keeps the client
	status, err := current.Read(ctx)
	if err != nil {
		return
	}
	if err := restore.CloseUnfinished(ctx, c); err != nil {
		s.app.Logf("warning: cannot close the prefixes of unfinished restores: %v; once all ranges are available, run the restores that flotilla health lists", err)
	}
	if s.keepAlive(); status == nil {
		return
	}
	err = recoverMode(s.app, c, func(m *mode.Switch) error { return m.Recover(ctx) })
	if err != nil {
		s.app.Logf("warning: %v; once all ranges are available, set it again with flotilla mode, or restart a standby with --replace", err)
	}
}

// recoverAll recovers every leaderless range that has a replica on the kept node. The system range
// comes first, because the placement driver cannot run without it.
func (s *rangeRecovery) recoverAll(ctx context.Context) error {
	// Sessions precede their keys: a replica shows its last writes only once it is halted.
	leaderless, err := s.listLeaderless(ctx)
	if err != nil {
		return err
	}
	if err := s.recoverEach(ctx, leaderless, (*worker).recoverRange); err != nil {
		return err
	}
	left, err := s.removeSuperseded(ctx)
	if err != nil {
		return err
	}
	if len(leaderless)+left == 0 {
		orDormant := ""
		if s.hasDormant(ctx) {
			orDormant = ", or is dormant and can elect one"
		}
		s.app.Logf("nothing to recover: every range with a replica on n%d has a leader%s", s.keep, orDormant)
	}
	return nil
}

// removeSuperseded removes replicas that were unreachable when their ranges were recovered from the
// kept node. It returns the number of ranges affected.
func (s *rangeRecovery) removeSuperseded(ctx context.Context) (int, error) {
	all, err := replicas.List(ctx, s.conn, 0)
	if err != nil {
		return 0, err
	}
	var superseded []uint64
	for _, x := range all {
		if x.GetSuperseded() {
			superseded = append(superseded, rangeOf(x))
		}
	}
	var count atomic.Int64
	err = s.recoverEach(ctx, superseded, func(w *worker, ctx context.Context, id uint64) error {
		related, err := replicas.List(ctx, s.conn, ids.RangeID(id))
		if err != nil || !s.keptNodeHas(related) {
			return err
		}
		count.Add(1)
		return w.recoverRange(ctx, id)
	})
	return int(count.Load()), err
}

// keptNodeHas reports whether one of the replicas is on the kept node.
func (s *rangeRecovery) keptNodeHas(found []*adminpb.RangeCopy) bool {
	return slices.ContainsFunc(found, func(x *adminpb.RangeCopy) bool {
		return x.GetNodeId() == s.keep && x.GetRange() != nil
	})
}

// recoverRange recovers a range and all ranges that overlap it.
func (s *worker) recoverRange(ctx context.Context, id uint64) (err error) {
	for range maxRecoverAttempts {
		if err = s.tryRecover(ctx, id); !errors.Is(err, client.ErrConflict) {
			break
		}
	}
	return err
}

func (s *worker) tryRecover(ctx context.Context, id uint64) error {
	c, keep := s.conn, s.keep
	found, err := replicas.List(ctx, c, ids.RangeID(id))
	if err != nil {
		return err
	}
	s.keepAlive()
	if s.concurrent && !independent(id, found) {
		return errDependent
	}
	request := &adminpb.SettleRequest{RangeId: id, KeepNode: keep, GoneNodes: s.gone}
	kept := s.keptNodeHas(found)
	for _, x := range found {
		if x.GetError() != "" && !slices.Contains(s.gone, x.GetNodeId()) {
			s.logf("n%d is not responding (%s); any replica that it holds remains until you run this command again",
				x.GetNodeId(), x.GetError())
		}
		if !kept || x.GetContest() == nil || x.GetRange() == nil || x.GetNodeId() == keep {
			continue
		}
		if err := s.saveNewer(ctx, x, found); err != nil {
			return fmt.Errorf("nothing was changed: cannot save the newer data from n%d: %w", x.GetNodeId(), err)
		}
		request.Drop = append(request.Drop, &adminpb.CopyName{
			RangeId: rangeOf(x), NodeId: x.GetNodeId(),
		})
	}
	reply, err := ops.Call(ctx, c, adminpb.CopiesClient.Settle, request)
	if err != nil {
		return err
	}
	s.keepAlive()
	for _, id := range reply.GetRanges() {
		s.recovered = append(s.recovered, id)
		s.logf("r%d recovered from the replica on n%d", id, keep)
	}
	return nil
}

// maxRecoverAttempts limits the attempts to recover a range. An attempt is retried if it finds that
// more replicas have diverged.
const maxRecoverAttempts = 3

func rangeOf(x *adminpb.RangeCopy) uint64 { return x.GetRange().GetDescriptor_().GetRangeId() }
