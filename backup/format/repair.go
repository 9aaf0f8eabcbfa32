package format

import (
	"context"
	"errors"
	"fmt"

	"github.com/flotilla-kv/flotilla/backup/target"
)

// maxRepairReads limits the objects that Repair tries.
const maxRepairReads = 16

// Repair rewrites a backup.json that is missing, damaged or from another backup. It takes the
// IDs from the first object that key can read, and writes nothing if there is none. The
// recipients are stored nowhere else, so they must be given again; existing objects stay readable
// by their original recipients. If backup.json is intact, Repair changes nothing.
func Repair(
	ctx context.Context, t target.Target, key Key, recipients []string,
) (b *Backup, changed bool, err error) {
	header, err := findHeader(ctx, &Backup{target: t, key: key})
	if err != nil {
		return nil, false, err
	}
	switch b, err = Open(ctx, t, key); {
	case err == nil && b.cluster == header.cluster && b.id == header.id:
		return b, false, nil
	case err != nil && !errors.Is(err, ErrDamaged) && !errors.Is(err, ErrWrongKey):
		return nil, false, err
	}
	b, config, err := newBackup(t, Config{header.cluster, key, recipients, header.id})
	if err != nil {
		return nil, false, err
	}
	return b, true, b.put(ctx, ConfigName, config)
}

func findHeader(ctx context.Context, b *Backup) (*decoder, error) {
	tried, cause := 0, errors.New("there are none")
	for e, err := range b.target.List(ctx, "", "") {
		if err != nil {
			return nil, err
		}
		name, ok := ParseName(e.Name)
		if !ok {
			continue
		}
		var blob Blob
		if blob, cause = b.Fetch(ctx, Object{name, e.Size}); cause == nil {
			var d *decoder
			if d, cause = b.unpack(blob); cause == nil {
				d.close()
				return d, nil
			}
		}
		if tried++; tried == maxRepairReads {
			break
		}
	}
	return nil, fmt.Errorf("cannot rebuild %s, because no other object in %v is readable (%v): check the location and the key", ConfigName, b.target, cause)
}
