package format

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/flotilla-kv/flotilla/backup/target"
)

const probePrefix = "probe-"

// Probe returns an error unless the target does what backups rely on: it returns what was stored,
// and lists new objects at once, by name and from any name. It need not allow deletions, without
// which a backup only grows.
func Probe(ctx context.Context, t target.Target) error {
	if err := probe(ctx, t); err != nil {
		return fmt.Errorf("%v cannot hold a backup: %w", t, err)
	}
	return nil
}

func probe(ctx context.Context, t target.Target) error {
	prefix := probePrefix + strings.ToLower(rand.Text())
	// This order is neither that of the names nor its reverse, which exposes a listing by age.
	names := []string{prefix + "-b", prefix + "-c", prefix + "-a"}
	for _, name := range names {
		if err := t.Put(ctx, name, []byte(name)); err != nil {
			return fmt.Errorf("write a test object: %w", err)
		}
		defer t.Delete(ctx, name) //nolint:errcheck // readers ignore what is left
	}
	if data, err := t.Get(ctx, names[0], int64(len(names[0]))); err != nil {
		return fmt.Errorf("read a test object: %w", err)
	} else if string(data) != names[0] {
		return errors.New("it changes the contents of objects: use another store")
	}
	slices.Sort(names)
	// Readers also start from names that do not exist.
	for skipped, after := range []string{"", names[0], names[1] + "0"} {
		var listed []string
		for e, err := range t.List(ctx, prefix, after) {
			if err != nil {
				return fmt.Errorf("list the test objects: %w", err)
			}
			listed = append(listed, e.Name)
		}
		if !slices.Equal(listed, names[skipped:]) {
			return errors.New("its listings are incomplete or out of order: use a store with consistent listings that are sorted by name")
		}
	}
	return nil
}
