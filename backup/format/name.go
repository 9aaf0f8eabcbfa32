package format

import (
	"bytes"
	"crypto/sha256"
	"encoding/hex"
	"fmt"
	"strconv"
	"strings"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// Timeline identifies an unbroken log and its base backups. A later timeline must have a higher ID.
// By convention, the ID is the timestamp at which the log begins.
type Timeline uint64

// String returns the ID as it appears in names.
func (t Timeline) String() string { return fmt.Sprintf("%016x", uint64(t)) }

// Kind is the type of an object.
type Kind uint8

// The kinds of objects.
const (
	KindLog         Kind = iota // a log file with rows
	KindLogManifest             // a log file whose rows are in parts
	KindBase                    // the manifest of a base backup
	KindPart                    // a part of a base backup
	KindLogPart                 // a part of a log file
	KindDraft                   // a manifest of some parts of an unfinished base backup
)

// The directories of a timeline.
const (
	dirLog   = "log"
	dirBase  = "base"
	dirPart  = "part"
	dirMark  = "mark"
	dirDraft = "draft"
)

func (k Kind) affixes() (dir, suffix string) {
	switch k {
	case KindLog:
		return dirLog, ""
	case KindLogManifest:
		return dirLog, ".manifest"
	case KindBase:
		return dirBase, ""
	case KindPart:
		return dirPart, ""
	case KindDraft:
		return dirDraft, ""
	default:
		return dirPart, ".log"
	}
}

// Name identifies an object.
type Name struct {
	Timeline Timeline
	Kind     Kind
	// A log file holds the versions in (From, To]. A base backup's parts were read at timestamps in
	// [From, To], so it needs the log of (From, To], and To is the first moment that it restores.
	From, To hlc.Timestamp
	Hash     [sha256.Size]byte
}

// Object is a name and the number of bytes stored under it.
type Object struct {
	Name
	Size int64 // 0 if unknown
}

// String returns the object's name in the target.
func (n Name) String() string {
	dir, suffix := n.Kind.affixes()
	return fmt.Sprintf("%s-%x%s", n.stem(dir), n.Hash, suffix)
}

// withoutHash returns what an object can know of its own name.
func (n Name) withoutHash() string {
	dir, suffix := n.Kind.affixes()
	return n.stem(dir) + suffix
}

func (n Name) stem(dir string) string {
	return fmt.Sprintf("%v/%s/%016x-%016x", n.Timeline, dir, uint64(n.To), uint64(n.From))
}

const numberLen = 16

// parseNumber accepts only the form that names use, so that each object has one name.
func parseNumber(text string) (uint64, bool) {
	n, err := strconv.ParseUint(text, 16, 64)
	return n, err == nil && len(text) == numberLen && text == strings.ToLower(text)
}

// cutName parses what all names have in common.
func cutName(text string) (n Name, dir, suffix string, ok bool) {
	timeline, text, _ := strings.Cut(text, "/")
	dir, text, _ = strings.Cut(text, "/")
	to, text, _ := strings.Cut(text, "-")
	from, text, _ := strings.Cut(text, "-")
	id, ok1 := parseNumber(timeline)
	end, ok2 := parseNumber(to)
	start, ok3 := parseNumber(from)
	if !ok1 || !ok2 || !ok3 || start > end || len(text) < 2*sha256.Size {
		return Name{}, "", "", false
	}
	n = Name{Timeline: Timeline(id), From: hlc.Timestamp(start), To: hlc.Timestamp(end)}
	hash, suffix := text[:2*sha256.Size], text[2*sha256.Size:]
	_, err := hex.Decode(n.Hash[:], []byte(hash))
	return n, dir, suffix, err == nil && hash == strings.ToLower(hash)
}

// ParseName is the inverse of Name.String.
func ParseName(text string) (Name, bool) {
	n, dir, suffix, ok := cutName(text)
	for n.Kind = KindLog; ok && n.Kind <= KindDraft; n.Kind++ {
		if d, s := n.Kind.affixes(); d == dir && s == suffix {
			return n, true
		}
	}
	return Name{}, false
}

// Span is the internal keys in [Start, End).
type Span struct{ Start, End []byte }

// AllKeys returns the span of all replicated keys.
func AllKeys() Span { return Span{[]byte{kv.SystemPrefix}, []byte{kv.EndPrefix}} }

// KeySpan returns the span that holds only key.
func KeySpan(key []byte) Span { return Span{key, append(key[:len(key):len(key)], 0)} }

// Contains reports whether key is in the span.
func (s Span) Contains(key []byte) bool {
	return bytes.Compare(s.Start, key) <= 0 && bytes.Compare(key, s.End) < 0
}

// Overlaps reports whether the spans have a key in common.
func (s Span) Overlaps(o Span) bool { return !s.Intersect(o).IsEmpty() }

// Intersect returns the keys that are in both spans.
func (s Span) Intersect(o Span) Span {
	if bytes.Compare(o.Start, s.Start) > 0 {
		s.Start = o.Start
	}
	if bytes.Compare(o.End, s.End) < 0 {
		s.End = o.End
	}
	return s
}

// IsEmpty reports whether the span holds no key.
func (s Span) IsEmpty() bool { return bytes.Compare(s.Start, s.End) >= 0 }
