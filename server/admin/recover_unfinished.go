package admin

import (
	"cmp"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/flotilla-kv/flotilla/internal/finding"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/recovery"
	"github.com/flotilla-kv/flotilla/placement/meta"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/server/internal/alarm"
)

// Every survivor stores a plan before its first step, so before any range serves incomplete data.
// Until the plan is finished, the node fails the health check, keeps the history that the
// write-back needs, and stops backups. None of this needs a quorum or the command's process.

const recoveryAlarm = string(finding.Recovering)

// enforceStored enforces the plan from before a restart. It must run before the node serves.
func (s *recoveryService) enforceStored() {
	plan, err := s.recorded()
	if err == nil {
		s.a.enforce(plan)
		return
	}
	s.a.cfg.Alarms.Raise(recoveryAlarm, alarm.Alarm{
		Severity: alarm.Problem,
		Text:     "cannot tell whether a recovery is unfinished: check its disk, and restart it: " + status.Convert(err).Message(),
	})
}

// enforce applies the state of the node's latest plan, which may be nil.
func (a *Service) enforce(plan *adminpb.RecoveryPlan) {
	if plan == nil || plan.GetFinished() {
		a.table.HoldForRecovery(0)
		a.cfg.Alarms.Clear(recoveryAlarm)
		return
	}
	command := meta.OneLine(recovery.FinishCommand(plan))
	a.cfg.Alarms.Raise(recoveryAlarm, alarm.Alarm{
		Severity: alarm.Problem,
		Others:   plan.GetGoneNodes(),
		Text:     recovery.Unfinished + command,
		Command:  command,
	})
	if !recovery.Unguarded(plan) { // otherwise an upgrade would stop a backup that has moved on
		since := cmp.Or(plan.GetBackup().GetCheckpoint(), plan.GetStarted())
		a.table.HoldForRecovery(hlc.Timestamp(since))
	}
}

// checkBackupsRun refuses to write a backup's record during a recovery. The old timeline cannot
// continue across a rebuilt range, and an agent of any release records a new timeline before it
// uploads to it, so the incomplete data cannot become the backup's latest state. Agents retry.
func (a *Service) checkBackupsRun(r *adminpb.BackupRecordsRequest) error {
	if r.GetPutBackup() == nil || a.table.RecoveryHold() == 0 {
		return nil
	}
	return status.Error(codes.Unavailable, "backups wait for an unfinished recovery: flotilla status shows the command that finishes it")
}
