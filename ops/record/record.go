package record

import (
	"fmt"
	"os"
	"strings"
	"time"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/placement/meta"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

const (
	// DefaultMaxLag is the default for Backup.MaxLag.
	DefaultMaxLag = meta.DefaultMaxLag
	// MaxHold is the default and the limit for Backup.Hold.
	MaxHold = meta.MaxHold
	// NoHold is the Backup.Hold of a backup that needs no history between its runs.
	NoHold = time.Millisecond
	// NoTimeline is the Backup.Timeline of a cluster whose history differs from the backup's.
	NoTimeline = meta.NoTimeline
	// FailedVerification begins a Backup.Problem that the next agent solves with a new timeline.
	// It is stored, and agents of every release look for it, so it must not change.
	FailedVerification = "flotilla backup verify found the present unrestorable: "
	// ImportMarker begins the Restore.Name of a bulk import.
	ImportMarker = meta.ImportMarker
	// MaxState limits Restore.State, in bytes.
	MaxState = meta.MaxRestoreState
	// RenewEvery is how often a running process should write its record. After 30 seconds without
	// a write, the status says that the process is gone.
	RenewEvery = 5 * time.Second
)

// Header is what both kinds of record have in common.
type Header struct {
	// Name identifies the record among those of its kind. It must be one printable line of at most
	// 1,024 bytes. Any other text in a record is escaped and shortened to such a line.
	Name string
	// Owner identifies the process that writes the record; see NewOwner. A process that ends
	// may write "", so that another need not wait for its silence.
	Owner string
	// Revision changes with every write. It is 0 in a record that has not been stored.
	Revision uint64
	// Renewed is when the record was last written and Silence how long ago that was, both by the
	// cluster's wall clock. Writes ignore them.
	Renewed time.Time
	Silence time.Duration
}

// Backup is the progress of the backup to one target.
type Backup struct {
	Header
	// Target is shown to administrators in place of the name. It must not contain credentials.
	Target   string
	Timeline string
	// Checkpoint is where the timeline's log ends, and must not be 0. The cluster may collect the
	// history up to it, so it must advance only after the log has been stored.
	Checkpoint hlc.Timestamp
	// Base and Verified are the timestamps of the last complete and the last verified base backup,
	// or 0.
	Base, Verified hlc.Timestamp
	// Error is the failure that the agent is retrying, or "". The status shows it as a warning, or
	// as the cause of the lag.
	Error string
	// Problem is a failure that must fail the health check whatever the lag, or "". An example is a
	// base backup that failed its verification.
	Problem string
	// MaxLag is the age of the checkpoint at which the health check fails. 0 means DefaultMaxLag.
	MaxLag time.Duration
	// Hold is the age at which the checkpoint stops holding back garbage collection. 0 means
	// MaxHold.
	Hold time.Duration
	// Keep, Weekly and Every are the retention and the time between scheduled runs (0 for a
	// continuous agent). The cluster only stores them, for the next agent to inherit.
	Keep, Every time.Duration
	Weekly      int
	// Lag is the age of the checkpoint, by the cluster's clock. Writes ignore it.
	Lag time.Duration
}

// Restore marks a restore that has begun and not finished.
type Restore struct {
	Header
	// Description completes "the restore of", as in "keyspace orders from s3://acme/prod".
	Description string
	// Advice tells an administrator how to resume or abandon the restore if it is interrupted.
	Advice string
	// At is the timestamp of the state that is being restored.
	At hlc.Timestamp
	// State is whatever else the restore needs in order to resume, up to MaxState bytes.
	State []byte
	// Full is set if everything is restored. The cluster remembers that after the marker is gone,
	// and no longer starts new keyspaces at revision 1.
	Full bool
	// Refused is set if a quota has stopped a bulk import. That is only a warning, because one
	// team's full prefix must not make the cluster unhealthy.
	Refused bool
	// Closed is set if its keys may be closed to clients; see bulk.ClosePrefix.
	Closed bool
}

// IsRecovery reports whether the marker is that of flotilla recover.
func (r *Restore) IsRecovery() bool { return strings.HasPrefix(r.Name, meta.RecoveryMarker) }

// EndedIncomplete reports whether the restore has ended, but its backup lacked data.
func (r *Restore) EndedIncomplete() bool { return meta.EndedIncomplete(r.Name, r.Owner) }

// isPartialLoad reports whether the marker is that of a bulk import, or of a restore of only some
// keys.
func (r *Restore) isPartialLoad() bool {
	return !r.Full && !r.IsRecovery() && r.Name != meta.ClockSyncMarker
}

// IsImport reports whether the marker is that of a bulk import.
func (r *Restore) IsImport() bool { return strings.HasPrefix(r.Name, ImportMarker) }

// Subject names the marker's operation, as in "the restore of keyspace orders".
func (r *Restore) Subject() string { return meta.MarkerSubject(r.Name, r.Description) }

// NewOwner returns a name for this process that no other process has, such as "db1:4711:9f3a07c2".
func NewOwner() string {
	host, err := os.Hostname()
	if err != nil {
		host = "unknown"
	}
	return meta.OneLine(fmt.Sprintf("%s:%d:%08x", host, os.Getpid(), uint32(newRevision())))
}

// encode returns the header for the next write of a record.
func (h *Header) encode() *metapb.RecordHeader {
	return &metapb.RecordHeader{Name: h.Name, Owner: meta.OneLine(h.Owner), Revision: newRevision()}
}

func (b *Backup) encode() *metapb.BackupRecord {
	return &metapb.BackupRecord{
		Header: b.Header.encode(), Target: meta.OneLine(b.Target), Timeline: b.Timeline,
		Checkpoint: uint64(b.Checkpoint), Base: uint64(b.Base), Verified: uint64(b.Verified),
		Error: meta.OneLine(b.Error), Problem: meta.OneLine(b.Problem),
		MaxLagMillis: b.MaxLag.Milliseconds(), HoldMillis: b.Hold.Milliseconds(),
		KeepMillis: b.Keep.Milliseconds(), KeepWeekly: int64(b.Weekly),
		EveryMillis: b.Every.Milliseconds(),
	}
}

func (r *Restore) encode() *metapb.RestoreRecord {
	return &metapb.RestoreRecord{
		Header: r.Header.encode(), Description: meta.OneLine(r.Description),
		Advice: meta.OneLine(r.Advice), Timestamp: uint64(r.At), State: r.State, Full: r.Full,
		Refused: r.Refused, Closed: r.Closed,
	}
}

func millis(n int64) time.Duration { return time.Duration(n) * time.Millisecond }

func decodeHeader(h *metapb.RecordHeader, silentMillis int64) Header {
	return Header{
		Name: h.GetName(), Owner: h.GetOwner(), Revision: h.GetRevision(),
		Renewed: time.UnixMilli(h.GetRenewedMillis()), Silence: millis(silentMillis),
	}
}

func decodeBackup(s *adminpb.BackupStatus) Backup {
	b := s.GetRecord()
	return Backup{
		Header: decodeHeader(b.GetHeader(), s.GetSilentMillis()),
		Target: b.GetTarget(), Timeline: b.GetTimeline(),
		Checkpoint: hlc.Timestamp(b.GetCheckpoint()),
		Base:       hlc.Timestamp(b.GetBase()), Verified: hlc.Timestamp(b.GetVerified()),
		Error: b.GetError(), Problem: b.GetProblem(),
		MaxLag: millis(b.GetMaxLagMillis()), Hold: millis(b.GetHoldMillis()),
		Keep: millis(b.GetKeepMillis()), Every: millis(b.GetEveryMillis()),
		Weekly: int(b.GetKeepWeekly()), Lag: millis(s.GetLagMillis()),
	}
}

func decodeRestore(s *adminpb.RestoreStatus) Restore {
	r := s.GetRecord()
	return Restore{
		Header:      decodeHeader(r.GetHeader(), s.GetSilentMillis()),
		Description: r.GetDescription(), Advice: r.GetAdvice(),
		At: hlc.Timestamp(r.GetTimestamp()), State: r.GetState(), Full: r.GetFull(),
		Refused: r.GetRefused(), Closed: r.GetClosed(),
	}
}
