package kv

import (
	"encoding/binary"

	"github.com/flotilla-kv/flotilla/internal/hlc"
)

// The watch stream. A client opens one beside the batch stream of a node when it watches keys
// there, so that changes never delay answers. It has the same frames, and requests and
// responses with a meaning of their own.
//
// A request of VerbWatch begins a watch of the span [Key, End), which must lie in one range,
// after the version Timestamp. Limit is how many bytes of changes the node may send. The node
// answers with as many responses as it likes, all with the ID of the watch:
//
//   - CodeOK: the changes in Rows, in order of their versions (and by key within one), and
//     Timestamp, up to which this is all. The first response comes at once. A version is never
//     cut in two. Bit i of Value says that Rows[i] is a deletion.
//   - With FlagParts a large response comes in parts, one after the other. All but the last have
//     More and no Timestamp, and count only together with the last.
//   - If the request has a Value, a change of a key with that prefix may be followed by a row
//     without a key, which has the value that the change replaced. The node leaves that row out if
//     there was no value, if the value is no longer kept, or if one version replaced too much.
//     Older nodes never send it.
//   - Any other code ends the watch: the node does not lead the range, or no longer; the span
//     is not in one range; the version is too old. Timestamp, if it is not 0, is how far the
//     watch got: there was no change up to there since the last response.
//
// VerbWatchMore allows Limit more bytes for the watch ID. VerbWatchEnd ends it.
//
// VerbWatchAsk asks how far all watches of the stream are. The answer (Progress) has Found
// set, the highest ID that the node had read, and one Timestamp for all watches up to that ID
// but those in ResumeKey, which have their own. So it costs a client little to learn that
// nothing has changed in thousands of ranges, and idle ranges nothing at all.
//
// The batch stream does not know these verbs.
const (
	VerbWatch     Verb = 0xf0
	VerbWatchMore Verb = 0xf1
	VerbWatchEnd  Verb = 0xf2
	VerbWatchAsk  Verb = 0xf3
)

// MarkDeleted notes in a response to a watch that a row is a deletion.
func (r *Response) MarkDeleted(row int) {
	for len(r.Value) <= row/8 {
		r.Value = append(r.Value, 0)
	}
	r.Value[row/8] |= 1 << (row % 8)
}

// Deleted says whether a row of a response to a watch is a deletion.
func (r *Response) Deleted(row int) bool {
	return row/8 < len(r.Value) && r.Value[row/8]&(1<<(row%8)) != 0
}

// IsPrevious reports whether a row of a response to a watch is the previous value of the change
// before it.
func IsPrevious(row *KeyValue) bool { return len(row.Key) == 0 }

// AppendProgress appends how far one watch is: for ResumeKey of a response with progress. 0:
// no news.
func AppendProgress(dst []byte, id uint64, at hlc.Timestamp) []byte {
	dst = binary.AppendUvarint(dst, id)
	return binary.LittleEndian.AppendUint64(dst, uint64(at))
}

// Progress calls f for each watch in the ResumeKey of a response with progress.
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

// changeOverhead is what a change counts beside its key and its value.
const changeOverhead = 32

// ChangeBytes is what a row of a response to a watch counts against the Limit of the watch.
func ChangeBytes(row *KeyValue) int { return len(row.Key) + len(row.Value) + changeOverhead }

// ChangesBytes is the sum of ChangeBytes over all rows.
func (r *Response) ChangesBytes() (n int) {
	for i := range r.Rows {
		n += ChangeBytes(&r.Rows[i])
	}
	return n
}
