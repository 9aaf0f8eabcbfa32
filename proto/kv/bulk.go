package kv

import (
	"encoding/binary"

	"github.com/flotilla-kv/flotilla/internal/hlc"
)

// VerbExport and VerbIngest move many rows at once, and are for administrators. Package
// ops/bulk is their client. Both carry rows in Value, in the packed encoding of package
// internal/rows. The leader of Key serves as much of [Key, End) as its range holds, and the client
// continues from ResumeKey.
//
// VerbExport reads any replicated span in key order, and a key's versions from newest to oldest.
// The state at a timestamp is the result of all versions up to it, so it includes expired values
// that are not deleted yet, with their expiry.
//
//	request   Timestamp        the read timestamp; if 0, the leader picks one
//	          ExpectedVersion  with FlagVersions, the exclusive start of the interval
//	          Expected         from ExportCursor, to resume within Key
//	          Expect           WithMarks, or 0
//	          Limit            the page size in KiB; 0 means MaxScanBytes
//	response  Timestamp        the read timestamp
//	          ResumeKey        the start of the rest of the span; End if there is none
//	          More             the page ended before the span or the range did
//	          Instant          with More, the version of ResumeKey at which to resume
//
// VerbIngest writes user keys in one log entry, at one new timestamp. It skips rows that the range
// already holds, and leaves keys alone that have a version above Timestamp. A repeated or delayed
// request therefore changes nothing, and needs no write ID. A row that has expired at Timestamp
// counts as a deletion. Unless Expect is WithMarks, it also leaves the keys of locks alone, and
// ignores the rows that have rows.MarkLock.
//
//	request   Timestamp        a timestamp that VerbExport picked for the span just before
//	          ExpectedVersion  if not 0, keys with a version above it are left alone too
//	          Value            rows in [Key, End), with ascending keys; see IngestKeep
//	response  ResumeKey        the start of the rest of the span; End if there is none
//	          Value            IngestCounts

// Flags of VerbExport, which also accepts FlagKeysOnly.
const (
	// FlagVersions selects all versions in (ExpectedVersion, Timestamp], including deletions,
	// instead of the state at Timestamp.
	FlagVersions = FlagCommit
)

// Flags of VerbIngest.
const (
	// FlagReplace also deletes the keys in the span that have no row.
	FlagReplace = FlagDelete
	// FlagDryRun only counts.
	FlagDryRun = FlagKeysOnly
	// FlagRaiseThreshold, which excludes rows and other flags, raises the GC threshold of the range
	// to Timestamp. The span may also consist of session keys.
	FlagRaiseThreshold = FlagDone
)

// Limits of a VerbIngest request. A single row may be larger.
const (
	MaxIngestBytes = 512 << 10
	MaxIngestRows  = 4096
)

// IngestKeep, as the timestamp of an ingested row, leaves the row's key alone, even with
// FlagReplace. Any other timestamp but 0 names a version of the key that must be overwritten even
// if its value is equal, because only a new version detaches a key from a session.
const IngestKeep = hlc.MaxTimestamp

// ExportCursor returns the Expected field that resumes an export at a version.
func ExportCursor(version hlc.Timestamp) []byte {
	return binary.BigEndian.AppendUint64(nil, uint64(version))
}

// ParseExportCursor is the inverse of ExportCursor. An empty cursor gives 0.
func ParseExportCursor(cursor []byte) (version hlc.Timestamp, ok bool) {
	if len(cursor) != 8 {
		return 0, len(cursor) == 0
	}
	return hlc.Timestamp(binary.BigEndian.Uint64(cursor)), true
}

// IngestCounts is the result of VerbIngest. A change that was made after the request's Timestamp
// counts as the request's own if it has the requested effect, so that a retry reports the same
// counts as the first attempt.
type IngestCounts struct {
	Written   int64 // keys that got a new value
	Deleted   int64
	Unchanged int64 // rows that the range already held
	Newer     int64 // keys that differ, but were left alone because of a newer version
	Locked    int64 // rows that were not written, because their keys belong to locks
}

func (c *IngestCounts) fields() [5]*int64 {
	return [...]*int64{&c.Written, &c.Deleted, &c.Unchanged, &c.Newer, &c.Locked}
}

// Encode returns the counts as the Value of a response.
func (c IngestCounts) Encode() (data []byte) {
	for _, f := range c.fields() {
		data = binary.AppendVarint(data, *f)
	}
	return data
}

// AddEncoded adds the counts in the Value of a response, and reports whether it was well formed.
// It ignores fields that a later release may append.
func (c *IngestCounts) AddEncoded(data []byte) bool {
	for _, f := range c.fields() {
		if f == &c.Locked && len(data) == 0 {
			break // the previous release does not send it
		}
		x, n := binary.Varint(data)
		if n <= 0 {
			return false
		}
		*f, data = *f+x, data[n:]
	}
	return true
}
