package format

import (
	"bytes"
	"context"
	"errors"
	"fmt"

	"github.com/flotilla-kv/flotilla/internal/hlc"
)

// maxParts bounds a manifest, and so a base backup to 16 TiB.
const maxParts = 1 << 19

// Part is an entry of a manifest.
type Part struct {
	// Span holds the part's keys. The parts of a log file may share a key and leave gaps.
	Span Span
	// Timestamp is a moment at which the span held exactly these rows. To reuse a part whose span
	// has not changed, copy it to the next manifest of its timeline with a later Timestamp.
	Timestamp hlc.Timestamp
	// Rows counts the rows, and Bytes their keys and values.
	Rows, Bytes int64
	// MaxValue is the size of the largest value, or 0 if that is not recorded.
	MaxValue int64
	// Object holds the rows. It is the zero value if there are none.
	Object Object
	// Missing marks a span that could not be read from a damaged store. It has no rows.
	Missing bool
}

// WriteBase completes a base backup by storing its manifest. The parts must tile AllKeys, in order,
// and must have been stored in the same timeline.
//
// REQUIRES: the timeline's log reaches the parts' highest timestamp, unless they all have the same.
// Readers take a base backup that is ahead of the log as evidence that log files were lost.
func (b *Backup) WriteBase(ctx context.Context, t Timeline, parts []Part) (Object, error) {
	name := Name{Timeline: t, Kind: KindBase}
	name.From, name.To = timestampRange(parts)
	return b.writeManifest(ctx, name, parts)
}

// WriteDraft stores the result of one call of WriteParts, so that another process can finish the
// base backup. No restore reads a draft.
func (b *Backup) WriteDraft(ctx context.Context, t Timeline, parts []Part) (Object, error) {
	name := Name{Timeline: t, Kind: KindDraft}
	name.From, name.To = timestampRange(parts)
	return b.writeManifest(ctx, name, parts)
}

func timestampRange(parts []Part) (first, last hlc.Timestamp) {
	first = hlc.MaxTimestamp
	for _, p := range parts {
		first, last = min(first, p.Timestamp), max(last, p.Timestamp)
	}
	return first, last
}

func (b *Backup) writeManifest(ctx context.Context, name Name, parts []Part) (Object, error) {
	if err := checkManifest(name, parts); err != nil {
		return Object{}, fmt.Errorf("invalid manifest: %w", err)
	}
	e, err := b.newEncoder(name)
	if err != nil {
		return Object{}, err
	}
	e.numbers(uint64(len(parts)))
	for _, p := range parts {
		info := uint64(p.MaxValue) << 1
		if p.Missing {
			info |= 1
		}
		e.string(p.Span.Start)
		e.string(p.Span.End)
		e.numbers(uint64(p.Timestamp), uint64(p.Rows), uint64(p.Bytes), info)
		if p.Rows > 0 {
			e.numbers(uint64(p.Object.To))
			e.raw(p.Object.Hash[:])
			e.numbers(uint64(p.Object.Size))
		}
	}
	return b.store(ctx, e)
}

// partName returns the name of a manifest's part, without its hash.
func partName(manifest Name, to hlc.Timestamp) Name {
	if manifest.Kind != KindLogManifest {
		return Name{Timeline: manifest.Timeline, Kind: KindPart, To: to}
	}
	return Name{Timeline: manifest.Timeline, Kind: KindLogPart, From: manifest.From, To: to}
}

// ReadManifest returns the parts of a base backup, a draft, or a log file of KindLogManifest.
func (b *Backup) ReadManifest(ctx context.Context, o Object) ([]Part, error) {
	blob, err := b.Fetch(ctx, o)
	if err != nil {
		return nil, err
	}
	return b.decodeManifest(blob)
}

func (b *Backup) decodeManifest(blob Blob) (parts []Part, err error) {
	if blob.Kind != KindBase && blob.Kind != KindLogManifest && blob.Kind != KindDraft {
		return nil, fmt.Errorf("%v is not a manifest", blob.Name)
	}
	d, err := b.open(blob)
	if err != nil {
		return nil, err
	}
	defer d.close()
	count := d.number()
	if count > maxParts {
		d.fail("it lists %d parts", count)
	}
	for ; count > 0 && d.err == nil; count-- {
		var p Part
		p.Span.Start, p.Span.End = d.string(maxRowBytes+1), d.string(maxRowBytes+1)
		p.Timestamp = hlc.Timestamp(d.number())
		p.Rows, p.Bytes = int64(d.number()), int64(d.number())
		info := d.number()
		p.MaxValue, p.Missing = int64(info>>1), info&1 != 0
		if p.Rows > 0 {
			p.Object.Name = partName(blob.Name, hlc.Timestamp(d.number()))
			d.read(p.Object.Hash[:])
			p.Object.Size = int64(d.number())
		}
		parts = append(parts, p)
	}
	if d.end(); d.err != nil {
		return nil, d.err
	}
	if err := checkManifest(blob.Name, parts); err != nil {
		return nil, damaged(blob, "%v", err)
	}
	return parts, nil
}

// checkManifest holds the rules for writers and readers. Its errors contain no keys.
func checkManifest(name Name, parts []Part) error {
	if len(parts) == 0 || len(parts) > maxParts {
		return fmt.Errorf("it has %d parts", len(parts))
	}
	base, all := name.Kind == KindBase, AllKeys()
	next := all.Start
	for i, p := range parts {
		want := partName(name, p.Object.To)
		want.Hash = p.Object.Hash
		switch {
		case p.Span.IsEmpty() || !all.Contains(p.Span.Start):
			return fmt.Errorf("part %d has an invalid span", i)
		case base && !bytes.Equal(p.Span.Start, next):
			return fmt.Errorf("the parts do not tile the keys: part %d leaves a gap or overlaps", i)
		case p.Rows < 0 || p.Rows > maxRawBytes || p.Bytes < 0 || p.Bytes > maxRawBytes ||
			p.MaxValue < 0 || p.MaxValue > p.Bytes:
			return fmt.Errorf("part %d has an invalid size", i)
		case p.Timestamp == 0 || p.Timestamp < p.Object.To:
			return fmt.Errorf("part %d has an invalid timestamp", i)
		case p.Missing && p.Rows > 0 || !base && (p.Rows == 0 || p.Object.To != name.To):
			return fmt.Errorf("part %d is inconsistent", i)
		case p.Rows > 0 &&
			(p.Object.Name != want || p.Object.Size <= 0 || p.Object.Size > maxStoredBytes):
			return fmt.Errorf("part %d is not an object of this timeline", i)
		}
		next = p.Span.End
	}
	first, last := timestampRange(parts)
	switch {
	case base && !bytes.Equal(next, all.End):
		return errors.New("the parts do not tile the keys: they stop before or after the last key")
	case base && first != name.From || last != name.To:
		return errors.New("the timestamps of its parts do not match its name")
	}
	return nil
}
