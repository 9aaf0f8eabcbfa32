package backupcmd

import (
	"context"
	"errors"

	"github.com/flotilla-kv/flotilla/backup/format"
	"github.com/flotilla-kv/flotilla/cmd/internal/cli"
)

// OpenForReading is like Open, for a command that writes nothing to the backup. A damaged
// backup.json is only a warning.
func (t *TargetFlags) OpenForReading(ctx context.Context, a *cli.App) (*format.Backup, error) {
	b, damage, err := t.openDamaged(ctx)
	if damage != nil {
		a.Logf("warning: %v", damage)
	}
	return b, err
}

func (t *TargetFlags) openDamaged(ctx context.Context) (b *format.Backup, damage, err error) {
	// Only Open selects a timeline, so that needs the repair which the error names.
	if b, err = t.Open(ctx); !errors.Is(err, format.ErrDamaged) || t.flags.Changed("timeline") {
		return b, nil, err
	}
	store, err := t.Target()
	if err != nil {
		return nil, nil, err
	}
	key, err := t.key()
	if err != nil {
		return nil, nil, err
	}
	return format.OpenForReading(ctx, store, key)
}
