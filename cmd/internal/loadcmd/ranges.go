package loadcmd

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"math"
	"os"
	"slices"
	"time"

	"github.com/spf13/cobra"
	"golang.org/x/sync/errgroup"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/internal/ctxtime"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/loadtest"
	"github.com/flotilla-kv/flotilla/ops"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

const (
	// adminPause is the backoff after a rejected request.
	adminPause = 200 * time.Millisecond
	// listPause is the interval between range listings.
	listPause = 500 * time.Millisecond
	// quietLists is the number of consecutive listings that must show balanced leaders.
	quietLists = 2
	// spreadTimeout is how long spread may go without progress before it fails.
	spreadTimeout = time.Minute
	// spreadSlack is the percentage by which a node may exceed its share of leaders.
	spreadSlack = 3
	maxParallel = 1024
)

// listRetry is the backoff after an incomplete listing.
const listRetry = 100 * time.Millisecond

// listRanges lists the user ranges, retrying until they cover the keyspace without gaps. A
// placement driver that has just moved to another node takes some time to discover all ranges. It
// fails as soon as it has found more than limit.
func listRanges(
	ctx context.Context, c *client.Client, limit int,
) (all []*adminpb.RangeInfo, err error) {
	for {
		all, err = listOnce(ctx, c, limit)
		if err != nil || tiles(all) {
			return all, err
		}
		if ctxtime.Sleep(ctx, listRetry) != nil {
			return nil, fmt.Errorf("the range list is incomplete: %w", ctx.Err())
		}
	}
}

func listOnce(
	ctx context.Context, c *client.Client, limit int,
) (all []*adminpb.RangeInfo, err error) {
	request := &adminpb.ListRangesRequest{Start: []byte{kv.UserPrefix}, End: []byte{kv.EndPrefix}}
	for {
		var page []*adminpb.RangeInfo
		err := c.Admin(ctx, func(ctx context.Context, a adminpb.AdminClient) error {
			reply, err := a.ListRanges(ctx, request)
			page = reply.GetRanges()
			return err
		})
		if err != nil || len(page) == 0 {
			return all, err
		}
		for _, r := range page {
			if _, inside := kv.StripUserKey(r.GetDescriptor_().GetStart()); inside {
				all = append(all, r)
			}
		}
		if len(all) > limit {
			return nil, fmt.Errorf("the cluster has more than %d ranges, which is too many to list", limit)
		}
		last := page[len(page)-1].GetDescriptor_().GetEnd()
		if bytes.Compare(last, request.End) >= 0 || bytes.Compare(last, request.Start) <= 0 {
			return all, nil
		}
		request.Start = last
	}
}

// tiles reports whether the ranges cover the user keyspace without gaps.
func tiles(all []*adminpb.RangeInfo) bool {
	at := []byte{kv.UserPrefix}
	for _, r := range all {
		d := r.GetDescriptor_()
		if bytes.Compare(d.GetStart(), at) > 0 {
			return false
		}
		at = d.GetEnd()
	}
	return bytes.Compare(at, []byte{kv.EndPrefix}) >= 0
}

// maxTracked is the most ranges for which a run reports a gap each. It uses buckets of keys beyond.
const maxTracked = 100_000

func trackedRanges(ctx context.Context, c *client.Client) ([]loadtest.Range, error) {
	return userRanges(ctx, c, maxTracked)
}

// userRanges is like listRanges, with the bounds as user keys.
func userRanges(ctx context.Context, c *client.Client, limit int) ([]loadtest.Range, error) {
	listed, err := listRanges(ctx, c, limit)
	var all []loadtest.Range
	for _, r := range listed {
		d := r.GetDescriptor_()
		start, _ := kv.StripUserKey(d.GetStart())
		one := loadtest.Range{
			ID: ids.RangeID(d.GetRangeId()), Start: start, Leader: ids.NodeID(ops.LeaderOf(r)),
		}
		if end, bounded := kv.StripUserKey(d.GetEnd()); bounded {
			one.End = end
		}
		all = append(all, one)
	}
	return all, err
}

// rangeFlags are the flags of the commands that change ranges.
type rangeFlags struct {
	ranges   int
	parallel int
	spread   bool
	wait     time.Duration
}

func presplitCommand(f *flags) *cobra.Command {
	var r rangeFlags
	c := &cobra.Command{
		Use:   "presplit",
		Short: "Split the workload's keys into equal ranges",
		Long: `Split the workload's keys (--key-prefix, without --ordered-keys) into equal ranges by
repeated bisection, with many splits in parallel. Existing splits are skipped, so an interrupted
run can be repeated.

Wait until every range is fully replicated (see flotilla status) before you split: both halves
inherit the replicas of their range, whereas missing replicas must be added range by range.`,
		Example: "  flotilla-loadtest presplit --ranges 1000 --spread",
		Args:    noArguments,
		RunE: func(c *cobra.Command, _ []string) error {
			return r.with(c, f, func(ctx context.Context, cl *client.Client) error {
				began := time.Now()
				keys := loadtest.SplitKeys(f.keyPrefix, r.ranges)
				made, err := presplit(ctx, cl, keys, r.parallel)
				if err != nil {
					return err
				}
				err = f.print(map[string]any{
					"type": "presplit", "ranges": r.ranges, "splits": made,
					"seconds": time.Since(began).Seconds(),
				}, "%d splits in %.1f s", made, time.Since(began).Seconds())
				if err != nil || !r.spread {
					return err
				}
				return spread(ctx, cl, f, &r)
			})
		},
	}
	c.Flags().IntVar(&r.ranges, "ranges", 1000, "the number of ranges to create")
	c.Flags().BoolVar(&r.spread, "spread", false, "also balance the leaders, like the spread command")
	r.register(c)
	return c
}

func spreadCommand(f *flags) *cobra.Command {
	var r rangeFlags
	c := &cobra.Command{
		Use:   "spread",
		Short: "Move leaders until every node leads an equal share",
		Long: `Move leaders until every node with replicas leads an equal share. The cluster does this
automatically, but only a few at a time; use this command before a measurement.`,
		Args: noArguments,
		RunE: func(c *cobra.Command, _ []string) error {
			return r.with(c, f, func(ctx context.Context, cl *client.Client) error {
				return spread(ctx, cl, f, &r)
			})
		},
	}
	r.register(c)
	return c
}

func (r *rangeFlags) register(c *cobra.Command) {
	c.Flags().IntVar(&r.parallel, "parallel", 32, "the maximum number of requests in flight")
	c.Flags().DurationVar(&r.wait, "wait", 5*time.Minute, "the timeout of the whole command")
}

// with validates the flags and calls do with a client.
func (r *rangeFlags) with(
	c *cobra.Command, f *flags, do func(ctx context.Context, cl *client.Client) error,
) error {
	if err := f.complete(c.Flags()); err != nil {
		return err
	}
	switch {
	case f.store != storeFlotilla:
		return usageError{fmt.Errorf("--store %q has no ranges", f.store)}
	case c.Flags().Lookup("ranges") != nil && r.ranges < 1:
		return usageError{fmt.Errorf("--ranges %d: the minimum is 1", r.ranges)}
	case r.parallel < 1 || r.parallel > maxParallel:
		return usageError{fmt.Errorf("--parallel %d: must be from 1 to %d", r.parallel, maxParallel)}
	}
	ctx, cancel := context.WithTimeout(c.Context(), r.wait)
	defer cancel()
	cl, err := client.Open(ctx, f.endpoints)
	if err != nil {
		return err
	}
	err = do(ctx, cl)
	if err != nil && errors.Is(ctx.Err(), context.DeadlineExceeded) {
		err = fmt.Errorf("timed out after --wait %v: %w", r.wait, err)
	}
	return errors.Join(err, cl.Close())
}

// print writes an object as JSON, or a line of text.
func (f *flags) print(object map[string]any, format string, args ...any) error {
	if f.output == "json" {
		return json.NewEncoder(os.Stdout).Encode(object)
	}
	_, err := fmt.Fprintf(os.Stdout, format+"\n", args...)
	return err
}

// presplit splits at each key that does not already start a range.
func presplit(
	ctx context.Context, c *client.Client, keys [][]byte, parallel int,
) (made int, err error) {
	there, err := userRanges(ctx, c, math.MaxInt)
	if err != nil {
		return 0, err
	}
	begins := make(map[string]bool, len(there))
	for i := range there {
		begins[string(there[i].Start)] = true
	}
	keys = slices.DeleteFunc(keys, func(k []byte) bool { return begins[string(k)] })
	for _, level := range loadtest.Bisect(keys) {
		var group errgroup.Group
		group.SetLimit(parallel)
		for _, k := range level {
			group.Go(func() error { return splitAt(ctx, c, kv.UserKey(nil, k)) })
		}
		if err := group.Wait(); err != nil {
			return made, fmt.Errorf("after %d splits: %w", made, err)
		}
		made += len(level)
	}
	return made, nil
}

// splitAt splits at key, retrying until a range starts there. The request is rejected during a
// leadership transfer, and a split may succeed even though its response is lost.
func splitAt(ctx context.Context, c *client.Client, key []byte) error {
	for {
		err := c.Admin(ctx, func(ctx context.Context, a adminpb.AdminClient) error {
			_, err := a.SplitRange(ctx, &adminpb.SplitRangeRequest{Key: key})
			return err
		})
		if err == nil || beginsAt(ctx, c, key) {
			return nil
		}
		if ctxtime.Sleep(ctx, adminPause) != nil {
			return err
		}
	}
}

// beginsAt reports whether a range starts at key.
func beginsAt(ctx context.Context, c *client.Client, key []byte) (yes bool) {
	err := c.Admin(ctx, func(ctx context.Context, a adminpb.AdminClient) error {
		reply, err := a.Lookup(ctx, &adminpb.LookupRequest{Start: key})
		for _, r := range reply.GetRanges() {
			yes = yes || bytes.Equal(r.GetDescriptor_().GetStart(), key)
		}
		return err
	})
	return err == nil && yes
}

// move is a leadership transfer.
type move struct {
	id uint64
	to ids.NodeID
}

// spread moves leaders until every node leads its share, and every range has a leader.
func spread(ctx context.Context, c *client.Client, f *flags, r *rangeFlags) error {
	began, ordered := time.Now(), 0
	fewest, better := math.MaxInt, began
	for quiet := 0; ; {
		listed, err := listRanges(ctx, c, math.MaxInt)
		if err != nil {
			return err
		}
		moves, led, even := moves(listed)
		if quiet++; !even {
			quiet = 0
		}
		if quiet == quietLists {
			object := map[string]any{
				"type": "spread", "ranges": len(listed), "ordered": ordered,
				"seconds": time.Since(began).Seconds(),
			}
			text := ""
			for _, n := range slices.Sorted(maps.Keys(led)) {
				object[n.String()] = led[n]
				text += fmt.Sprintf(" %v: %d", n, led[n])
			}
			return f.print(object, "%d ranges led by%s, %d leaders moved in %.1f s", len(listed), text,
				ordered, time.Since(began).Seconds())
		}
		if len(moves) < fewest {
			fewest, better = len(moves), time.Now()
		}
		if time.Since(better) > spreadTimeout {
			return fmt.Errorf("spread leaders: %d of %d leaders remain to be moved, with no progress for %v; run flotilla status to check whether a node is down", len(moves), len(listed), spreadTimeout)
		}
		var group errgroup.Group
		group.SetLimit(r.parallel)
		for _, m := range moves {
			group.Go(func() error {
				// A rejected transfer is retried in the next round.
				_ = c.Admin(ctx, func(ctx context.Context, a adminpb.AdminClient) error {
					_, err := a.TransferLeader(ctx, &adminpb.TransferLeaderRequest{
						RangeId: m.id, ToNode: uint64(m.to),
					})
					return err
				})
				return nil
			})
		}
		ordered += len(moves)
		_ = group.Wait()
		if ctxtime.Sleep(ctx, listPause) != nil {
			return fmt.Errorf("leaders are not balanced yet (leaders per node: %v): %w", led, ctx.Err())
		}
	}
}

// moves returns the transfers that would balance the leaders, and each node's leader count. even
// reports whether every range has a leader and no node leads much more than its share. Dormant
// ranges do not count, unless they are unavailable.
func moves(ranges []*adminpb.RangeInfo) (transfers []move, led map[ids.NodeID]int, even bool) {
	ranges = slices.DeleteFunc(slices.Clone(ranges), func(r *adminpb.RangeInfo) bool {
		return r.GetDormant() && r.GetLeaderNode() != 0
	})
	led = make(map[ids.NodeID]int)
	lost := false
	for _, r := range ranges {
		for _, p := range r.GetDescriptor_().GetReplicas() {
			led[ids.NodeID(p.GetNodeId())] += 0
		}
		if leader := ids.NodeID(r.GetLeaderNode()); leader != 0 {
			led[leader]++
		} else {
			lost = true
		}
	}
	share := (len(ranges) + len(led) - 1) / max(len(led), 1)
	highest := 0
	for _, n := range led {
		highest = max(highest, n)
	}
	even = !lost && highest <= share+1+share*spreadSlack/100
	planned := maps.Clone(led)
	for _, r := range ranges {
		leader := ids.NodeID(r.GetLeaderNode())
		if leader == 0 || planned[leader] <= share {
			continue
		}
		to := slices.MinFunc(slices.Sorted(maps.Keys(planned)), func(a, b ids.NodeID) int {
			return cmp.Compare(planned[a], planned[b])
		})
		if planned[to] >= share {
			break
		}
		planned[leader]--
		planned[to]++
		transfers = append(transfers, move{id: r.GetDescriptor_().GetRangeId(), to: to})
	}
	return transfers, led, even
}
