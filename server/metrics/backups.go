package metrics

import (
	"github.com/flotilla-kv/flotilla/placement/meta"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
)

// backups emits the driver's view of backups and restores.
func (e Emitter) backups(s *adminpb.StatusReply) {
	e.Gauge("restores_unfinished", "Restores that are running or were interrupted.",
		float64(len(s.GetRestores())))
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
