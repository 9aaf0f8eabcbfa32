package format

import (
	"context"
	"errors"
	"syscall"
	"testing"
	"testing/iotest"

	"github.com/flotilla-kv/flotilla/backup/target"
)

// badDisk fails each read for which the next letter of its script is x.
type badDisk struct {
	target.Target
	script string
}

func (d *badDisk) Get(context.Context, string, int64) (_ []byte, err error) {
	if d.script[0] == 'x' {
		_, err = target.ReadSized(iotest.ErrReader(syscall.EIO), 1, 1)
	}
	d.script = d.script[1:]
	return nil, err
}

func TestOnlyALastingIOErrorOfOneObjectIsDamage(t *testing.T) {
	t.Parallel()
	for script, want := range map[string]error{"x.x": ErrDamaged, "xxx": syscall.EIO, "x..": nil} {
		b := &Backup{target: &badDisk{script: script}}
		if _, err := b.get(t.Context(), "object", 1); !errors.Is(err, want) {
			t.Errorf("%s: %v, want %v", script, err, want)
		}
	}
}
