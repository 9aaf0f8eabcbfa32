package history

import (
	"cmp"
	"context"
	"errors"
	"slices"

	"github.com/flotilla-kv/flotilla/backup/format"
	"github.com/flotilla-kv/flotilla/internal/hlc"
)

// These checks find objects that are missing, and parts of the wrong size. They read only listings
// and manifests, and so are cheap enough to repeat.

// PartIndex is a listing of a timeline's parts.
type PartIndex map[format.Object]bool

// ListParts lists the parts of a timeline. Call it after listing the manifests that need them.
func ListParts(ctx context.Context, b *format.Backup, id format.Timeline) (PartIndex, error) {
	listed, err := b.Parts(ctx, id)
	index := make(PartIndex, len(listed))
	for _, o := range listed {
		index[o] = true
	}
	return index, err
}

// Read is like format.Backup.ReadManifest, but also fails if one of the parts is not in the index.
func (x PartIndex) Read(
	ctx context.Context, b *format.Backup, manifest format.Object,
) ([]format.Part, error) {
	parts, err := b.ReadManifest(ctx, manifest)
	for _, part := range parts {
		if part.Rows > 0 && !x[part.Object] {
			_, err := b.Fetch(ctx, part.Object) // says what is wrong with it
			return nil, cmp.Or(err, error(&format.DamageError{Name: part.Object.String()}))
		}
	}
	return parts, err
}

// CheckPresent returns a format.ErrDamaged unless all objects exist that restore a moment from a
// base backup. It also returns those that it has not read, and how many objects it has listed.
func CheckPresent(
	ctx context.Context, b *format.Backup, base format.Object, at hlc.Timestamp,
) (unread []format.Object, listed int, err error) {
	t, err := loadTimeline(ctx, b, base.Timeline, func([]Base) hlc.Timestamp { return base.From })
	if err != nil {
		return nil, 0, err
	}
	return t.checkPresent(ctx, b, base, at)
}

func (t *Timeline) checkPresent(
	ctx context.Context, b *format.Backup, base format.Object, at hlc.Timestamp,
) (unread []format.Object, listed int, err error) {
	links, err := t.chain(base.From, at)
	if err != nil {
		return nil, 0, err
	}
	index, err := ListParts(ctx, b, t.ID)
	if err != nil {
		return nil, 0, err
	}
	for _, l := range append([]link{{file: base}}, links...) {
		if l.file.Kind == format.KindLog {
			unread = append(unread, l.file)
			continue
		}
		parts, err := index.Read(ctx, b, l.file)
		if err != nil {
			return nil, 0, err
		}
		for _, s := range partSources(parts, newSpanSet()) {
			unread = append(unread, s.Object)
		}
	}
	return unread, len(t.Logs) + len(index), nil
}

// CheckParts returns the damage of each base backup or log file that lacks a part or a valid
// manifest, and excludes those from the timeline's intervals.
func (t *Timeline) CheckParts(
	ctx context.Context, b *format.Backup, index PartIndex,
) (damage []error, err error) {
	damaged := func(manifest format.Object) bool {
		if err != nil {
			return false
		}
		if _, err = index.Read(ctx, b, manifest); !errors.Is(err, format.ErrDamaged) {
			return false
		}
		damage, err = append(damage, err), nil
		return true
	}
	for i, base := range t.Bases {
		t.Bases[i].incomplete = base.Expired == 0 && !base.Missing && damaged(base.Object)
	}
	t.Logs = slices.DeleteFunc(t.Logs, func(file format.Object) bool {
		return file.Kind == format.KindLogManifest && t.needs(file) && damaged(file)
	})
	t.index()
	return damage, err
}
