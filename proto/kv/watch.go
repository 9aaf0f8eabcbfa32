package kv

import (
	"encoding/binary"

	"github.com/flotilla-kv/flotilla/internal/hlc"
)

// The watch stream. A client that watches keys on a node opens this second stream, so that changes
// never delay responses on the batch stream. It uses the same frames, with its own verbs.
//
// VerbWatch starts a watch on the span [Key, End), which must be within one range, for versions
// after Timestamp. Limit is the flow control credit: how many bytes of changes the node may send.
// The node sends any number of responses, all with the ID of the watch:
//
//   - CodeOK: Rows has changes ordered by version and then by key, and is complete up to Timestamp.
//     The first response is sent immediately. A version is never split across responses. Bit i of
//     Value is set if Rows[i] is a deletion.
//   - A large response is sent in consecutive parts. All but the last have More and no Timestamp,
//     and take effect only together with the last.
//   - If the request has a Value, a change to a key with that prefix may be followed by a row
//     without a key, which holds the previous value. The node omits that row if there was no value,
//     if it has been garbage collected, or if one version replaced too much data.
//   - Any other code ends the watch: the node is not the leader, the span crosses ranges, or the
//     version is too old. A nonzero Timestamp means that nothing changed between the last response
//     and that timestamp.
//
// VerbWatchMore grants Limit more bytes of credit to the watch ID. VerbWatchEnd cancels the watch.
//
// VerbWatchAsk requests the progress of all watches on the stream. The response (see Progress) has
// Found set, the highest watch ID that the node has received, and one Timestamp for all watches up
// to that ID, except those listed with their own in ResumeKey. This makes it cheap for a client to
// learn that thousands of ranges have not changed, and costs idle ranges nothing. With FlagPing,
// a node may instead respond with ID 0, which covers no watch and only shows that it is alive.
// A client that is a node gets a second response if the poll has overtaken one of its watches.
//
// With FlagBackup, the span may hold any replicated keys, and the caller must be an administrator.
//
// A node may serve the watch from dormant replicas, and the span may then cross ranges. Every
// response to such a watch has Count set to Dormant. It delivers no changes, only progress, and
// ends with CodeWrongRange when a part of the span needs its leader. ResumeKey is then the first
// key of that part. The client watches that range alone, and the rest as before.
//
// These verbs are not valid on the batch stream.
const (
	VerbWatch     Verb = 0xf0
	VerbWatchMore Verb = 0xf1
	VerbWatchEnd  Verb = 0xf2
	VerbWatchAsk  Verb = 0xf3
)

// FlagBackup, on a watch request, marks the watch of a backup agent. The node may delay its changes
// by some tens of milliseconds, to send them in fewer frames.
const FlagBackup = FlagDone

// FlagNewWatch marks a watch that resumes no earlier one. A node without room for it responds with
// CodeTooLarge, and to other watches with a code that clients retry.
const FlagNewWatch = FlagCommit

// WatchFlags are set on every VerbWatch. A client without them, from before release 0.7.0, would
// misread responses in parts or from dormant replicas, so nodes refuse its watches.
const WatchFlags = FlagInstant | FlagAnyCopy

// Dormant is the Count of the responses to a watch that dormant replicas serve.
const Dormant = 1

// MaxDormantRanges limits the ranges in the span of one watch.
const MaxDormantRanges = 4096

// FlagPing is a flag of VerbWatchAsk.
const FlagPing = FlagBrief

// MarkDeleted marks a row of a watch response as a deletion.
func (r *Response) MarkDeleted(row int) {
	for len(r.Value) <= row/8 {
		r.Value = append(r.Value, 0)
	}
	r.Value[row/8] |= 1 << (row % 8)
}

// Deleted reports whether a row of a watch response is a deletion.
func (r *Response) Deleted(row int) bool {
	return row/8 < len(r.Value) && r.Value[row/8]&(1<<(row%8)) != 0
}

// IsPrevious reports whether a row of a watch response holds the previous value for the preceding
// row.
func IsPrevious(row *KeyValue) bool { return len(row.Key) == 0 }

// AppendProgress appends the progress of one watch to the ResumeKey of a progress response. A
// timestamp of 0 means no progress.
func AppendProgress(dst []byte, id uint64, at hlc.Timestamp) []byte {
	dst = binary.AppendUvarint(dst, id)
	return binary.LittleEndian.AppendUint64(dst, uint64(at))
}

// Progress calls f for each watch in the ResumeKey of a progress response.
func (r *Response) Progress(f func(id uint64, at hlc.Timestamp)) {
	for rest := r.ResumeKey; len(rest) > 0; {
		id, n := binary.Uvarint(rest)
		if n <= 0 || len(rest) < n+8 {
			return
		}
		f(id, hlc.Timestamp(binary.LittleEndian.Uint64(rest[n:])))
		rest = rest[n+8:]
	}
}

// changeOverhead is the credit that a change uses in addition to its key and value.
const changeOverhead = 32

// ChangeBytes returns the flow control credit that a row of a watch response uses.
func ChangeBytes(row *KeyValue) int { return len(row.Key) + len(row.Value) + changeOverhead }

// ChangesBytes is the sum of ChangeBytes over all rows.
func (r *Response) ChangesBytes() (n int) {
	for i := range r.Rows {
		n += ChangeBytes(&r.Rows[i])
	}
	return n
}
