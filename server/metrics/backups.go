package metrics

import (
	"github.com/flotilla-kv/flotilla/placement/meta"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
)

// backups emits the driver's view of backups and restores.
func (e Emitter) backups(s *adminpb.StatusReply) {
	e.mode(s.GetMode())
	e.Flag("promoted_without_backup", "Whether the cluster has taken over from a primary, and has no backup of its own.",
		meta.PromotedWithoutBackup(s))
	unfinished := 0.0
	for _, r := range s.GetRestores() {
		if !r.GetRecord().GetRefused() { // the alerts on quotas cover that
			unfinished++
		}
	}
	e.Gauge("restores_unfinished", "Restores that are running or were interrupted.", unfinished)
	for _, b := range s.GetBackups() {
		r := b.GetRecord()
		// A target that was emptied and initialized again has two records, so it is not unique.
		name := Label{"backup", r.GetHeader().GetName()}
		target := Label{"target", meta.BackupTarget(r)}
		e.Gauge("backup_lag_seconds", "Age of the backup's recorded checkpoint. It keeps growing while no agent runs.", float64(b.GetLagMillis())/1000, name, target)
		restorable := meta.BackupProblem(r) == ""
		e.Flag("backup_healthy", "Whether the backup can restore its checkpoint, and its lag is within its limit.", !b.GetBehind() && restorable, name, target)
		e.Flag("backup_restorable", "Whether the backup can restore its checkpoint: the current timeline has a complete base backup, and the agent reports no problem such as a missing object.", restorable, name, target)
	}
}

// mode emits the cluster's mode, and the progress of a standby.
func (e Emitter) mode(s *adminpb.ModeStatus) {
	r := s.GetRecord()
	e.Gauge("cluster_mode", "The cluster's mode: 0 is read-write, 1 read-only and 2 offline.",
		float64(r.GetWanted().GetMode()))
	e.Flag("cluster_mode_unfinished", "Whether a change of mode is running or was interrupted.",
		r.Unfinished())
	e.Flag("standby_drill", "Whether a drill has opened this standby, so that it does not follow the primary.",
		r.InDrill())
	if r.GetStandby() != nil {
		e.Gauge("standby_lag_seconds", "Age of a standby's data, or of its unfinished first copy. It keeps growing while no process runs.",
			float64(s.GetLagMillis())/1000)
		e.Flag("standby_healthy", "Whether a standby can be promoted, has not stopped, and is less than five minutes behind.",
			meta.StandbyProblem(s) == "")
	}
}
