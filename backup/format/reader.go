package format

import (
	"context"
	"errors"

	"github.com/flotilla-kv/flotilla/backup/target"
)

// OpenForReading is like Open, but a damaged backup.json does not hide the other objects. It then
// takes the IDs from one of them as Repair does, and returns the damage for the caller to report.
// The caller must not write to such a backup, because the other recipients are unknown.
func OpenForReading(ctx context.Context, t target.Target, key Key) (b *Backup, damage, err error) {
	if b, damage = Open(ctx, t, key); !errors.Is(damage, ErrDamaged) {
		return b, nil, damage
	}
	header, err := findHeader(ctx, &Backup{target: t, key: key})
	if err != nil {
		return nil, nil, errors.Join(damage, err)
	}
	b, _, err = newBackup(t, Config{Cluster: header.cluster, Key: key, Seed: header.id})
	return b, damage, err
}
