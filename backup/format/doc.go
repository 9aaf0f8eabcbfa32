// Package format reads and writes the objects of a backup. It knows nothing about clusters, and
// leaves the question of what can be restored to package history.
//
// # Names
//
//	backup.json                              format number, cluster ID, backup ID, encryption
//	TIMELINE/log/TO-FROM-SHA                 log file: every version in (FROM, TO]
//	TIMELINE/log/TO-FROM-SHA.manifest        the same, as a list of parts, if it is too large
//	TIMELINE/base/TO-FROM-SHA                manifest of a base backup: parts that tile all keys,
//	                                         read at timestamps between FROM and TO
//	TIMELINE/part/TO-0000000000000000-SHA    the live rows of a span at TO
//	TIMELINE/part/TO-FROM-SHA.log            a part of a log file
//	TIMELINE/mark/TO-FROM-SHA.STATE-AT       that base backup was verified, trimmed or expired
//	TIMELINE/draft/TO-FROM-SHA               manifest of some parts of an unfinished base backup
//	note-fork-TIMELINE-AGREED-END            an agent found that its cluster has another history
//	note-retention-SEQUENCE-KEEP-WEEKLY      the retention that an agent was given
//	note-clock-SEQUENCE-SKEW-CORRECTED       the cluster time differs or differed from the clocks
//	note-doubt-SEQUENCE-FROM-TO              times of day in doubt; TO is 0 while the skew lasts
//	note-step-TO-BY-0000000000000000         the cluster time jumped forward
//	note-promoted-TIMELINE-VERSION-MAC       a standby took over with the versions up to VERSION
//	note-predecessor-CLUSTER-0-0             the backup's cluster has replaced that one
//
// A timeline is one unbroken log with its base backups. Numbers are 16 hex digits, and SHA is the
// SHA-256 of the stored bytes. TO comes first, so that a listing from a timestamp finds exactly the
// log files with later versions, even if files overlap. Objects never change.
//
// # Contents
//
// An object is compressed with zstd and then, unless encryption is off, encrypted with age, so the
// standard tools can unpack it. Numbers are uvarints, and a string is a length and its bytes.
//
//	object    "flotilla" format cluster backup string(name without hash) (rows | manifest)
//	rows      {len(key) (len(value)+1 | 0 for a deletion) timestamp [expiry] key value} 0 count
//	manifest  count {string(start) string(end) timestamp rows bytes info [TO SHA size]}
//	info      twice the size of the part's largest value (or 0), plus 1 if the span is missing
//
// A row has an expiry, in milliseconds since the Unix epoch, if 2^34 is added to len(key). Its
// rows.Marks are added too, times 2^35. An object with a marked row has format 2, and others have 1
// or 2. Only a cluster that has reached version.RowMarks has such rows.
//
// A mark or a note contains only its own name and the backup ID, in plain text.
//
// # What is detected
//
// No row is returned until the whole object matches the hash in its name, which detects changed,
// truncated and swapped objects. The header repeats the name and both IDs, which detects an
// object that was renamed, or copied from another backup. A deleted part is named by its manifest,
// a deleted log file leaves a hole, and a deleted manifest is named by its mark. backup.json has a
// checksum, and Repair rebuilds it from any other object.
//
// Some deletions leave a valid but older or shorter backup: that of the log files written since the
// last mark, of a manifest without a mark, of a mark, and of a whole timeline. The backup alone
// cannot reveal these. The cluster's backup record, which holds the timeline and its checkpoint,
// reveals a missing end of the log.
//
// Encryption hides keys and values, but not the names above, and so not the times and sizes of
// writes. It does not authenticate the writer: someone who can write to the target and also knows a
// recipient's public key can forge objects. The public keys are therefore stored only in encrypted
// form, which also keeps them from adding a recipient.
package format
