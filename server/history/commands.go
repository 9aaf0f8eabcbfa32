package history

import (
	"fmt"
	"strings"

	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/flotilla-kv/flotilla/internal/access"
	"github.com/flotilla-kv/flotilla/internal/eventkind"
	"github.com/flotilla-kv/flotilla/internal/humanize"
	"github.com/flotilla-kv/flotilla/proto/activitypb"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// Only administrators see these events, so their texts may contain keys and names.

// maxPeers limits the nodes that an event lists.
const maxPeers = 16

// Command records an administrative command and its outcome. The audit log decides which requests
// are commands.
func (r *Recorder) Command(by Caller, command proto.Message, err error) {
	e := by.event(eventkind.Admin, "")
	if e.Text = describeCommand(e, command); e.Text == "" {
		return
	}
	if err != nil {
		e.Text = cut(e.Text, maxText/2) + "; it failed: " + status.Convert(err).Message()
		e.Warning = true
	}
	e.Peers = append([]uint64(nil), e.Peers[:min(len(e.Peers), maxPeers)]...)
	r.events.add(e, summary{after: " more " + commandName(command) + " commands"})
}

func commandName(command proto.Message) string {
	return strings.TrimSuffix(string(command.ProtoReflect().Descriptor().Name()), "Request")
}

// describeCommand returns a command's text, or "" if it changes nothing. It sets the event's range,
// peers and kind.
func describeCommand(e *activitypb.Event, command proto.Message) string {
	switch c := command.(type) {
	case *adminpb.ReadCopyRequest:
		return ""
	case *adminpb.SplitRangeRequest:
		if e.RangeId = c.GetRangeId(); len(c.GetKey()) == 0 {
			return fmt.Sprintf("requested a split of r%d", e.RangeId)
		}
		return "requested a split at " + humanize.Key(c.GetKey())
	case *adminpb.TransferLeaderRequest:
		return describeTransfer(e, c.GetRangeId(), c.GetToNode())
	case *adminpb.OperateRequest:
		return describeOperator(e, c)
	case *adminpb.SetStandingRequest:
		return describeStateChange(e, c)
	case *adminpb.PauseRequest:
		if c.GetPaused() {
			return "paused placement: " + c.GetBy()
		}
		return "resumed placement"
	case *adminpb.SetRulesRequest:
		return "replaced the placement rules with " + humanize.Plural(len(c.GetRules().GetRules()), "rule")
	case *adminpb.SetQuotasRequest:
		return describeQuotas(c)
	case *adminpb.ChangeAccessRequest:
		var all []string
		for _, change := range c.GetChanges() {
			all = append(all, describeAccess(change))
		}
		return "changed access: " + strings.Join(all, "; ")
	case *adminpb.FinalizeRequest:
		return "finalized the upgrade"
	case *adminpb.InviteRequest:
		return "created a join token"
	case *adminpb.CertifyRequest:
		return "requested a certificate for a new node"
	case *adminpb.BackupRecordsRequest:
		return describeBackup(e, c)
	case *adminpb.SettleRequest:
		e.Kind, e.RangeId, e.Peers = eventkind.Restore, c.GetRangeId(), []uint64{c.GetKeepNode()}
		return fmt.Sprintf("requested the recovery of r%d from its replica on n%d",
			c.GetRangeId(), c.GetKeepNode())
	case *adminpb.RecordPlanRequest:
		if e.Kind = eventkind.Restore; c.GetPlan().GetFinished() {
			return fmt.Sprintf("finished a cluster recovery on n%d", c.GetNodeId())
		}
		return fmt.Sprintf("began a cluster recovery on n%d, without %s", c.GetNodeId(),
			humanize.OrDash(humanize.Nodes(c.GetPlan().GetGoneNodes(), ", ")))
	case *adminpb.RebuildRequest:
		e.Kind, e.RangeId = eventkind.Restore, c.GetSource().GetRangeId()
		return fmt.Sprintf("rebuilt %s on n%d for a cluster recovery",
			humanize.Plural(len(c.GetPieces()), "range"), c.GetNodeId())
	}
	return "ran the command " + commandName(command)
}

func describeTransfer(e *activitypb.Event, id, to uint64) string {
	e.RangeId, e.Peers = id, []uint64{to}
	return fmt.Sprintf("requested a transfer of r%d's leadership to n%d", id, to)
}

func describeOperator(e *activitypb.Event, c *adminpb.OperateRequest) string {
	switch e.RangeId = c.GetRangeId(); {
	case c.GetTransfer() != nil:
		return describeTransfer(e, e.RangeId, c.GetTransfer().GetNodeId())
	case c.GetRelocate() != nil:
		e.Peers = c.GetRelocate().GetNodes()
		return fmt.Sprintf("requested a move of r%d to %s", e.RangeId, humanize.Nodes(e.Peers, ", "))
	case c.GetScatter() != nil:
		return fmt.Sprintf("requested a scatter of the ranges from %s to %s",
			humanize.Key(c.GetScatter().GetStart()), humanize.Key(c.GetScatter().GetEnd()))
	}
	return fmt.Sprintf("requested a merge of r%d with its right neighbour", e.RangeId)
}

func describeStateChange(e *activitypb.Event, c *adminpb.SetStandingRequest) string {
	if e.Peers = c.GetNodeIds(); len(e.Peers) == 0 {
		e.Peers = []uint64{c.GetNodeId()}
	}
	nodes := humanize.Nodes(e.Peers, ", ")
	switch {
	case c.GetGone():
		return "declared " + nodes + " permanently gone"
	case c.GetStanding() == metapb.NodeStanding_NODE_STANDING_ACTIVE:
		return "reactivated " + nodes
	case c.GetStanding() == metapb.NodeStanding_NODE_STANDING_DRAINING:
		return "requested a drain of " + nodes
	}
	return "requested the decommissioning of " + nodes
}

func describeAccess(c *adminpb.AccessChange) string {
	onPrefix := func(g *metapb.AccessGrant) string {
		return fmt.Sprintf("%v on prefix %q", access.Permissions(g.GetRights()), g.GetPrefix())
	}
	onKeyspace := func(g *metapb.KeyspaceGrant) string {
		return fmt.Sprintf("%v on keyspace %s", access.Permissions(g.GetRights()), g.GetKeyspace())
	}
	switch name := c.GetName(); {
	case c.GetGrant() != nil:
		return "granted " + onPrefix(c.GetGrant()) + " to " + name
	case c.GetRevoke() != nil:
		return "revoked " + onPrefix(c.GetRevoke()) + " from " + name
	case c.GetGrantKeyspace() != nil:
		return "granted " + onKeyspace(c.GetGrantKeyspace()) + " to " + name
	case c.GetRevokeKeyspace() != nil:
		return "revoked " + onKeyspace(c.GetRevokeKeyspace()) + " from " + name
	case c.GetGiveRole() != "":
		return "gave the role " + c.GetGiveRole() + " to " + name
	case c.GetTakeRole() != "":
		return "took the role " + c.GetTakeRole() + " from " + name
	case c.GetAddToken() != nil:
		return "created a token for " + name
	case c.GetDropTokens():
		return "revoked the tokens of " + name
	case c.GetRemove():
		return "removed " + name
	}
	return "changed " + c.GetName()
}

func describeBackup(e *activitypb.Event, c *adminpb.BackupRecordsRequest) string {
	switch {
	case c.GetPutMode() != nil:
		return "set the mode to " + c.GetPutMode().GetWanted().Summary()
	case c.GetPutRestore() != nil:
		e.Kind = eventkind.Restore
		return "began a restore of " + c.GetPutRestore().GetDescription()
	case c.GetRemoveRestore() != "":
		e.Kind = eventkind.Restore
		return "finished or abandoned a restore"
	case c.GetPutBackup() != nil:
		return "started the backup to " + c.GetPutBackup().GetTarget()
	case c.GetRemoveBackup() != "":
		return "stopped the backup " + c.GetRemoveBackup()
	}
	return "raised the cluster version for backups"
}

func describeQuotas(r *adminpb.SetQuotasRequest) string {
	if r.GetReplace() {
		return "replaced the quotas with " + humanize.Plural(len(r.GetSet()), "quota")
	}
	var all []string
	for _, q := range r.GetSet() {
		limit := "none"
		if q.GetLimitBytes() != 0 {
			limit = humanize.Bytes(q.GetLimitBytes())
		}
		all = append(all, fmt.Sprintf("set the quota of %q to %s", q.GetPrefix(), limit))
	}
	for _, prefix := range r.GetRemove() {
		all = append(all, fmt.Sprintf("removed the quota of %q", prefix))
	}
	return strings.Join(all, "; ")
}
