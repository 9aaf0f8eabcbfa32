package clustercmd

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/cmd/internal/cli"
	"github.com/flotilla-kv/flotilla/internal/ctxtime"
	"github.com/flotilla-kv/flotilla/internal/humanize"
	"github.com/flotilla-kv/flotilla/internal/refusal"
	"github.com/flotilla-kv/flotilla/ops"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
)

const operateHelp = `The command waits until the change completes or fails. If you interrupt it, the cluster continues,
and flotilla placement ops shows the progress.`

// operation requests a placement change and waits for its operators to finish.
type operation struct {
	app      *cli.App
	noWait   bool
	interval time.Duration

	driverTenure uint64   // identifies the placement driver instance that started the operators
	ids          []uint64 // IDs of the operators that this command started
	ended        []operatorReport
	scatter      uint64 // ID of the scatter that this command started, or 0
}

func (o *operation) flags(cmd *cobra.Command) {
	cmd.Flags().BoolVar(&o.noWait, "no-wait", false, "start the change and return without waiting")
	cmd.Flags().DurationVar(&o.interval, "interval", 500*time.Millisecond,
		"how often to poll for progress")
}

// run sends the request that prepare returns.
func (o *operation) run(
	ctx context.Context,
	prepare func(context.Context, *client.Client) (*adminpb.OperateRequest, error),
) error {
	if o.interval <= 0 {
		return cli.Usagef("--interval must be positive")
	}
	err := o.app.WithProgress(ctx, func(
		ctx context.Context, c *client.Client, keepAlive func(),
	) error {
		request, err := prepare(ctx, c)
		if err != nil {
			return err
		}
		reply, err := o.send(ctx, c, request)
		if err != nil {
			return err
		}
		return o.follow(ctx, c, keepAlive, reply)
	})
	if ctx.Err() != nil && (len(o.ids) > 0 || o.scatter != 0) {
		return errors.New("interrupted: the change continues in the cluster; flotilla placement ops shows its progress")
	}
	return err
}

// send repeats the request during a brief refusal.
func (o *operation) send(
	ctx context.Context, c *client.Client, request *adminpb.OperateRequest,
) (*adminpb.OperateReply, error) {
	for end := time.Now().Add(o.app.Timeout * 3 / 4); ; { // the rest is for the change itself
		reply, err := ops.Call(ctx, c, adminpb.AdminClient.Operate, request)
		if err == nil || o.noWait || time.Until(end) < o.interval ||
			refusal.Of(err) != refusal.Brief {
			return reply, err
		}
		if ctxtime.Sleep(ctx, o.interval) != nil {
			return nil, err
		}
	}
}

// follow prints the operators that the cluster started and waits for them.
func (o *operation) follow(
	ctx context.Context, c *client.Client, keepAlive func(), reply *adminpb.OperateReply,
) error {
	o.driverTenure, o.scatter = reply.GetTenure(), reply.GetScatter().GetId()
	if len(reply.GetOperators()) == 0 && o.scatter == 0 {
		return o.printNoChange(reply)
	}
	o.app.Logf("started  %s", describeAll(reply.GetOperators()))
	if note := reply.GetNote(); note != "" {
		o.app.Logf("note   %s", note)
	}
	if o.noWait {
		return o.print(reply.GetOperators())
	}
	for _, x := range reply.GetOperators() {
		o.ids = append(o.ids, x.GetId())
	}
	if o.scatter != 0 {
		return o.watchScatter(ctx, c, keepAlive)
	}
	if err := o.wait(ctx, c, keepAlive); err != nil {
		return err
	}
	return o.summarize()
}

// printNoChange explains why the cluster started no operators. With JSON output, it prints the
// scatter's final state if the request was a scatter, and nothing on stdout otherwise.
func (o *operation) printNoChange(reply *adminpb.OperateReply) error {
	if s := reply.GetScatter(); s != nil && o.app.IsJSON() {
		if err := o.app.PrintJSON(newScatterReport(s)); err != nil {
			return err
		}
	}
	o.app.Logf("OK  %s", cmp.Or(reply.GetNote(), "nothing to change"))
	return nil
}

func (o *operation) print(all []*adminpb.Operator) error {
	if o.app.IsJSON() {
		return jsonOperators(o.app, all)
	}
	return nil
}

// describeAll describes a single operator, or returns the count if there are several.
func describeAll(all []*adminpb.Operator) string {
	if len(all) != 1 {
		return humanize.Plural(len(all), "operator")
	}
	r := newOperatorReport(all[0])
	return fmt.Sprintf("operator %d on r%d: %s", r.ID, r.Range, strings.Join(r.Steps, ", "))
}

// maxListed is the maximum number of operators to fetch in one request.
const maxListed = 100_000

// wait polls until this command's operators have stopped running, then fetches their outcome.
func (o *operation) wait(ctx context.Context, c *client.Client, keepAlive func()) error {
	progress := cli.NewProgress(o.app.Stderr)
	err := poll(ctx, "watch operators", o.interval, keepAlive, func() (*adminpb.OperatorsReply, error) {
		return fetchOperators(ctx, c, &adminpb.OperatorsRequest{Limit: maxListed})
	}, func(running *adminpb.OperatorsReply) (bool, error) {
		left := o.ownOperators(running)
		if len(left) > 0 {
			progress.Update("running  %d of %s left; %s", len(left),
				humanize.Plural(len(o.ids), "operator"), left[0].step())
		}
		return len(left) == 0, nil
	})
	if progress.Clear(); err != nil {
		return err
	}
	return o.outcome(ctx, c)
}

// fromOtherDriver reports whether the reply comes from a different placement driver instance
// (tenure) than the one that started this command's operators. Operator IDs are not comparable
// across tenures.
func (o *operation) fromOtherDriver(r *adminpb.OperatorsReply) bool {
	return o.driverTenure != 0 && r.GetTenure() != o.driverTenure
}

// ownOperators returns the operators in a reply that this command started.
func (o *operation) ownOperators(r *adminpb.OperatorsReply) (ours []operatorReport) {
	if o.fromOtherDriver(r) {
		return nil
	}
	for _, x := range r.GetOperators() {
		if slices.Contains(o.ids, x.GetId()) {
			ours = append(ours, newOperatorReport(x))
		}
	}
	return ours
}

func (o *operation) outcome(ctx context.Context, c *client.Client) error {
	history, err := fetchOperators(ctx, c,
		&adminpb.OperatorsRequest{History: true, Limit: maxListed})
	o.ended = o.ownOperators(history)
	return err
}

// summarize reports the outcome of the operators. If one is missing from the history, the placement
// driver that ran it has since been replaced, and its outcome is unknown.
func (o *operation) summarize() error {
	var failed []string
	for _, e := range o.ended {
		if o.app.IsJSON() {
			if err := o.app.PrintJSON(e); err != nil {
				return err
			}
		}
		if e.Outcome != "done" {
			failed = append(failed, fmt.Sprintf("operator %d on r%d %s: %s", e.ID, e.Range,
				e.Outcome, cmp.Or(e.Error, "for an unknown reason")))
		}
	}
	switch lost := len(o.ids) - len(o.ended); {
	case len(failed) > 0:
		return fmt.Errorf("%d of %s did not succeed: %s", len(failed),
			humanize.Plural(len(o.ids), "operator"),
			strings.Join(failed[:min(len(failed), maxListedFailures)], "; "))
	case lost > 0:
		return cli.UnknownOutcomeError{Text: fmt.Sprintf("the outcome of %s is not known, because the placement driver moved to another node; flotilla ranges show prints the current state", humanize.Plural(lost, "operator"))}
	}
	o.app.Logf("OK  %s done", humanize.Plural(len(o.ended), "operator"))
	return nil
}

const maxListedFailures = 3
