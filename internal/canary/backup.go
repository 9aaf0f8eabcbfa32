package canary

// Planted bugs in backups.
const (
	// a log file ends at the newest version received, although that timestamp is not resolved
	BackupEndsUnresolved Bug = "backup-ends-unresolved"
	// a leader resolves a timestamp for watches without a lease or a quorum
	WatchResolvesUnconfirmed Bug = "watch-resolves-unconfirmed"
	// the checkpoint advances although the upload of its log file failed
	BackupRecordsEarly Bug = "backup-records-early"
	// a reader treats log files with a hole between them as one log
	BackupAcceptsHole Bug = "backup-accepts-hole"
	// a part is labelled with a later timestamp than its export used
	BackupPartMislabelled Bug = "backup-part-mislabelled"
	// a base backup reuses a part whose span has changed since
	BackupReusesChanged Bug = "backup-reuses-changed"
	// the compaction of a keyspace collects history that a backup still needs
	CompactionCutsBackup Bug = "compaction-cuts-backup"
)

// Planted bugs in restores and loss-of-quorum recovery.
const (
	// a full restore does not raise the GC threshold, so old watch positions stay valid
	RestoreKeepsThreshold Bug = "restore-keeps-threshold"
	// a recovery plan does not choose the replica with the newest log
	RecoveryPicksStale Bug = "recovery-picks-stale"
	// a recovered range keeps its GC threshold, so watches continue across the lost writes
	RecoveryKeepsThreshold Bug = "recovery-keeps-threshold"
)

func backupBugs() []Bug {
	return []Bug{
		BackupEndsUnresolved, WatchResolvesUnconfirmed, BackupRecordsEarly, BackupAcceptsHole,
		BackupPartMislabelled, BackupReusesChanged, CompactionCutsBackup,
		RestoreKeepsThreshold, RecoveryPicksStale, RecoveryKeepsThreshold,
	}
}
