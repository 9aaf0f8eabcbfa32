package client_test

import (
	"errors"
	"slices"
	"testing"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/client/clienttest"
)

// Other goroutines of a transaction may read as soon as it has a snapshot. If it then moved to a
// later one, the commit would not notice a write between the two, and would lose that update.
func TestATransactionNeverChangesItsSnapshot(t *testing.T) {
	t.Parallel()
	a, z := []byte("a"), []byte("z")
	for name, read := range map[string]func(*client.Tx) error{
		"get":     func(tx *client.Tx) error { _, err := tx.Get(a); return err },
		"get all": func(tx *client.Tx) error { _, err := tx.GetAll(a, z); return err },
		"scan across ranges": func(tx *client.Tx) (err error) {
			for _, scanErr := range tx.Scan(nil, nil) {
				err = errors.Join(err, scanErr)
			}
			return err
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			s := clienttest.Start(t, 3)
			s.Split("m")
			c := open(t, s)
			for _, key := range [][]byte{a, z} {
				if _, err := c.Put(t.Context(), key, nil); err != nil {
					t.Fatal(err)
				}
			}
			err := c.Txn(t.Context(), func(tx *client.Tx) error {
				snapshots := tx.TraceSnapshots()
				err := errors.Join(read(tx), read(tx))
				if seen := slices.Compact(snapshots()); len(seen) != 1 {
					t.Errorf("concurrent reads could use the snapshots %v, want exactly one", seen)
				}
				return err
			})
			if err != nil {
				t.Fatal(err)
			}
		})
	}
}
