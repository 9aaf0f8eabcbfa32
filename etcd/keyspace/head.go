package keyspace

import (
	"encoding/binary"

	"google.golang.org/protobuf/encoding/protowire"

	"github.com/flotilla-kv/flotilla/internal/hlc"
)

// A head row is eight varints, followed by optional fields in protobuf's wire format.

// Head is the first row of a keyspace, which holds its metadata.
type Head struct {
	Revision  int64 // the latest revision; starts at 1
	Compacted int64 // reads below this revision fail; 0 if never compacted
	// Since is a timestamp at which Compacted was the latest revision.
	Since hlc.Timestamp
	// Full is the NOSPACE alarm: the quota was exceeded, and puts fail until the alarm is disarmed.
	Full bool
	// Quota is the size limit in bytes; 0 uses the node's default. Keep is the history retention in
	// seconds; 0 disables automatic compaction.
	Quota, Keep int64
	// Loading is the ID of the import or restore in progress, or 0.
	Loading uint64
	// Removed is set if an administrator deleted the keyspace and nothing was written since.
	Removed bool
	// Short is set if the keyspace continues on the short clock after history is lost; see
	// revision.go.
	Short bool

	// KeepRevisions is the history retention in revisions; 0 disables this kind of compaction.
	KeepRevisions int64
	// MaxTxnOps and MaxRequestBytes limit a client's request; 0 uses the node's flag.
	MaxTxnOps, MaxRequestBytes int64
	// AuthEnabled is set by "auth enable". AuthDigest is then the digest of the users and roles,
	// and otherwise 0. A counter would repeat after a recovery or a deletion.
	AuthDigest  int64
	AuthEnabled bool
	// Migration is the ID of the migration that the keyspace follows, or 0. Clients cannot write
	// while it is set.
	Migration int64
}

// Numbers of the optional fields.
const (
	fieldKeepRevisions   = 1
	fieldMaxTxnOps       = 2
	fieldMaxRequestBytes = 3
	fieldAuthDigest      = 4
	fieldMigration       = 5
	fieldEventOrder      = 15 // see order.go
)

// optional returns the integer fields that are stored only if they are not 0, by field number.
func (h *Head) optional() [fieldMigration + 1]*int64 {
	return [...]*int64{
		fieldKeepRevisions: &h.KeepRevisions, fieldMaxTxnOps: &h.MaxTxnOps,
		fieldMaxRequestBytes: &h.MaxRequestBytes, fieldAuthDigest: &h.AuthDigest,
		fieldMigration: &h.Migration,
	}
}

const (
	firstRevision = 1
	headFormat    = 1
	headFull      = 1
	headRemoved   = 2
	headAuth      = 4
	headShort     = 8
)

// DecodeHead decodes a head row. An empty value yields the head of a new keyspace.
func DecodeHead(value []byte) (Head, error) {
	h, _, err := decodeHead(value)
	return h, err
}

func decodeHead(value []byte) (h Head, eventOrder []byte, err error) {
	h.Revision = firstRevision
	if len(value) == 0 {
		return h, nil, nil
	}
	d := decoder{value}
	format := d.next()
	h.Revision, h.Compacted = int64(d.next()), int64(d.next())
	h.Since = hlc.Timestamp(d.next())
	flags := d.next()
	h.Full, h.Removed = flags&headFull != 0, flags&headRemoved != 0
	h.AuthEnabled, h.Short = flags&headAuth != 0, flags&headShort != 0
	h.Quota, h.Keep = int64(d.next()), int64(d.next())
	h.Loading = d.next()
	if format != headFormat || d.data == nil {
		return h, nil, errMalformed
	}
	for rest := d.data; len(rest) > 0; {
		number, kind, size := protowire.ConsumeField(rest)
		if size < 0 {
			return h, nil, errMalformed
		}
		switch fields, field := h.optional(), rest[protowire.SizeTag(number):]; {
		case int(number) < len(fields) && kind == protowire.VarintType:
			n, _ := protowire.ConsumeVarint(field)
			*fields[number] = int64(n)
		case number == fieldEventOrder && kind == protowire.BytesType:
			eventOrder, _ = protowire.ConsumeBytes(field)
		}
		rest = rest[size:]
	}
	return h, eventOrder, nil
}

func (h *Head) encode() []byte {
	flags := uint64(0)
	if h.Full {
		flags = headFull
	}
	if h.Removed {
		flags |= headRemoved
	}
	if h.AuthEnabled {
		flags |= headAuth
	}
	if h.Short {
		flags |= headShort
	}
	b := make([]byte, 0, 24)
	for _, n := range []uint64{
		headFormat, uint64(h.Revision), uint64(h.Compacted), uint64(h.Since), flags,
		uint64(h.Quota), uint64(h.Keep), h.Loading,
	} {
		b = binary.AppendUvarint(b, n)
	}
	for number, field := range h.optional() {
		if field != nil && *field != 0 {
			b = protowire.AppendTag(b, protowire.Number(number), protowire.VarintType)
			b = protowire.AppendVarint(b, uint64(*field))
		}
	}
	return b
}
