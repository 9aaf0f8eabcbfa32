package api

import (
	"bytes"
	"cmp"
	"crypto/sha256"
	"encoding/base64"
	"encoding/binary"
	"slices"
	"strings"

	"google.golang.org/protobuf/encoding/protowire"

	"github.com/flotilla-kv/flotilla/client/plumbing"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/proto/apipb"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// Cursors and tokens are three numbers and some keys, with a checksum that also covers what
// they are for. The checksum detects mistakes, and is no secret. A caller who forges a token gains
// nothing, because its snapshot and its keys are checked like those of any request. Current
// spans only spare its own read-only commit the validation.

const (
	checksumBytes = 8
	// maxTokenKeyBytes keeps a retry token small enough for a header. Reservations that it cannot
	// list lapse by themselves.
	maxTokenKeyBytes = plumbing.MaxRetryBytes
	// maxCount bounds the counters of a retry token.
	maxCount = 1 << 20
)

type token struct {
	numbers [3]uint64
	keys    [][]byte
}

func checksum(cluster uint64, purpose, payload []byte) []byte {
	text := protowire.AppendBytes(binary.BigEndian.AppendUint64(nil, cluster), purpose)
	sum := sha256.Sum256(append(text, payload...))
	return sum[:checksumBytes]
}

func (s *Server) encodeToken(purpose []byte, t token) string {
	var b []byte
	for _, n := range t.numbers {
		b = protowire.AppendVarint(b, n)
	}
	for _, key := range t.keys {
		b = protowire.AppendBytes(b, key)
	}
	return base64.RawURLEncoding.EncodeToString(append(b, checksum(s.cfg.Cluster, purpose, b)...))
}

// decodeToken returns what it could parse, even if the token is not valid in the cluster.
func decodeToken(cluster uint64, purpose []byte, text string) (t token, ok bool) {
	b, err := base64.RawURLEncoding.Strict().DecodeString(text)
	end := len(b) - checksumBytes
	if err != nil || end < 0 {
		return t, false
	}
	b, ok = b[:end], bytes.Equal(b[end:], checksum(cluster, purpose, b[:end]))
	var n int
	for i := range t.numbers {
		if t.numbers[i], n = protowire.ConsumeVarint(b); n < 0 {
			return t, false
		}
		b = b[n:]
	}
	for ; len(b) > 0; b = b[n:] {
		var key []byte
		if key, n = protowire.ConsumeBytes(b); len(key) == 0 || len(t.keys) > maxTokenKeyBytes {
			return t, false
		}
		t.keys = append(t.keys, key)
	}
	return t, ok
}

const retryPurpose = "retry"

// agePrefix begins the last key of a retry token with a ticket, and the transaction's age follows.
// The previous release accepts no other field. It takes this for a reserved key, which is harmless.
const agePrefix = string(rune(kv.UserPrefix)) + "\xff\xffage"

func (s *Server) encodeRetry(r plumbing.Retry) string {
	t := token{numbers: [3]uint64{r.Ticket, uint64(r.Conflicts), uint64(r.Timeouts)}}
	if r.Snapshot != 0 {
		t.keys = [][]byte{encodeVerified(r)}
	}
	size := 0
	for _, key := range r.Reserved {
		if size+len(key) <= maxTokenKeyBytes {
			t.keys, size = append(t.keys, key), size+len(key)
		}
	}
	if r.Ticket != 0 {
		t.keys = append(t.keys, binary.BigEndian.AppendUint64([]byte(agePrefix), uint64(r.Age)))
	}
	return s.encodeToken([]byte(retryPurpose), t)
}

func (s *Server) decodeRetry(text string) (r plumbing.Retry, err error) {
	if text == "" {
		return r, nil
	}
	t, ok := decodeToken(s.cfg.Cluster, []byte(retryPurpose), text)
	for _, key := range t.keys {
		ok = ok && kv.OfUsers(key) && !kv.IsRequestRecord(key)
	}
	if ok && t.numbers[0] == 0 && len(t.keys) == 1 {
		ok, t.keys = decodeVerified(t.keys[0][1:], &r), nil
	}
	if !ok {
		return r, invalidf("retry_token was altered, or is from another cluster: send it as the conflict returned it, or omit it")
	}
	if last := len(t.keys) - 1; last >= 0 {
		if age, found := bytes.CutPrefix(t.keys[last], []byte(agePrefix)); found && len(age) == 8 {
			r.Age, t.keys = hlc.Timestamp(binary.BigEndian.Uint64(age)), t.keys[:last]
		}
	}
	r.Ticket, r.Reserved = t.numbers[0], t.keys
	r.Conflicts, r.Timeouts = int(min(t.numbers[1], maxCount)), int(min(t.numbers[2], maxCount))
	return r, nil
}

// encodeVerified encodes a checked snapshot as the only key of a token without a ticket.
func encodeVerified(r plumbing.Retry) []byte {
	b := protowire.AppendVarint(kv.UserKey(nil, nil), uint64(r.Snapshot))
	for _, span := range r.Current {
		b = protowire.AppendBytes(protowire.AppendBytes(b, span.Key), span.End)
	}
	return b
}

func decodeVerified(b []byte, r *plumbing.Retry) bool {
	at, n := protowire.ConsumeVarint(b)
	if n < 0 || len(b) > 2*maxTokenKeyBytes {
		return false
	}
	r.Snapshot = hlc.Timestamp(at)
	for b = b[n:]; len(b) > 0; {
		var span kv.Check
		for _, field := range []*[]byte{&span.Key, &span.End} {
			*field, n = protowire.ConsumeBytes(b)
			if n < 0 {
				return false
			}
			b = b[n:]
		}
		r.Current = append(r.Current, span)
	}
	return true
}

// position is the place at which a read continues.
type position struct {
	snapshot uint64
	index    int    // in the request's keys, followed by its spans
	last     []byte // the last row that was returned from that span, if any
	// uncovered has the spans in which the snapshot may lack a write; see call.collectClocks.
	uncovered []kv.Check
}

// cursorPurpose ties a cursor to the keys, spans, order and delimiter of its request.
func cursorPurpose(r *apipb.ReadRequest) []byte {
	return digest(&apipb.ReadRequest{
		Keys: r.Keys, Spans: r.Spans, Reverse: r.Reverse, Delimiter: r.Delimiter,
	})
}

func (s *Server) encodeCursor(r *apipb.ReadRequest, p position) string {
	t := token{numbers: [3]uint64{p.snapshot, uint64(p.index), s.cfg.Cluster}}
	if p.last != nil {
		t.keys = [][]byte{p.last}
	}
	if len(p.uncovered) > 0 {
		return s.encodeToken(cursorPurpose(r), t) + "." + s.encodeUncovered(p)
	}
	return s.encodeToken(cursorPurpose(r), t)
}

// startOf returns the position at which a request starts.
func (c *call) startOf(r *apipb.ReadRequest) (p position, err error) {
	cursor, uncovered, _ := strings.Cut(r.Cursor, ".")
	if p.snapshot = r.Snapshot; r.Cursor != "" {
		p, err = c.decodeCursor(r, cursor)
	}
	if text := cmp.Or(r.ViewToken, uncovered); err == nil && text != "" {
		p.uncovered, err = c.decodeUncovered(text, p.snapshot)
	}
	return p, err
}

func (c *call) decodeCursor(r *apipb.ReadRequest, cursor string) (position, error) {
	t, ok := decodeToken(c.s.cfg.Cluster, cursorPurpose(r), cursor)
	if !ok {
		if _, intact := decodeToken(t.numbers[2], cursorPurpose(r), cursor); intact || c.foreign {
			return position{}, errForeign(apipb.Code_VERSION_TOO_OLD)
		}
	}
	p := position{snapshot: t.numbers[0], index: int(min(t.numbers[1], maxElements))}
	if len(t.keys) > 0 {
		p.last = t.keys[0]
	}
	if !ok || r.Snapshot != 0 && r.Snapshot != p.snapshot {
		return p, invalidf("the cursor was altered, or belongs to another read: send it with the keys, spans, order, delimiter and snapshot of the read that returned it")
	}
	return p, nil
}

const (
	uncoveredPurpose = "view"
	// These keep a cursor small enough for a URL. Wider spans only cause more confirmations.
	maxUncoveredSpans, maxUncoveredKeyBytes = 32, 48
)

// encodeUncovered returns a view token, for sorted spans.
func (s *Server) encodeUncovered(p position) string {
	t := token{numbers: [3]uint64{p.snapshot}}
	for spans := range slices.Chunk(p.uncovered, (len(p.uncovered)-1)/maxUncoveredSpans+1) {
		span := hullOf(spans)
		if len(span.End) > maxUncoveredKeyBytes {
			span.End = kv.PrefixEnd(span.End[:maxUncoveredKeyBytes])
		}
		t.keys = append(t.keys, span.Key[:min(len(span.Key), maxUncoveredKeyBytes)], span.End)
	}
	return s.encodeToken([]byte(uncoveredPurpose), t)
}

func (c *call) decodeUncovered(text string, snapshot uint64) (spans []kv.Check, _ error) {
	t, ok := decodeToken(c.s.cfg.Cluster, []byte(uncoveredPurpose), text)
	if c.foreign {
		return nil, errForeign(apipb.Code_VERSION_TOO_OLD)
	}
	if !ok || t.numbers[0] != snapshot || snapshot == 0 || len(t.keys)%2 != 0 ||
		len(t.keys) > 2*maxUncoveredSpans {
		return nil, invalidf("view_token or the cursor was altered, or belongs to another snapshot: send it as the read returned it, with that read's snapshot")
	}
	for bounds := range slices.Chunk(t.keys, 2) {
		spans = append(spans, kv.Check{Key: bounds[0], End: bounds[1]})
	}
	return spans, nil
}
